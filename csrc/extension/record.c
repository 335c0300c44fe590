/*
 * A faster C implementation of the record classes in core/record.py.
 *
 * type() looks up about ninety special methods for each new class, which is five sixths of its
 * cost. PyType_FromSpec skips those lookups, and lowsuper defines hundreds of record classes.
 *
 * Each field is a member descriptor that points at a tuple item. The offset of the items is taken
 * from tuple.__basicsize__ and verified at import. An unknown layout raises ImportError, and the
 * Python implementation is used instead.
 */
#include <Python.h>
#include <stdlib.h>
#include <string.h>
#include <structmember.h>

static PyObject *match_args, *defaults_name; /* interned names of class attributes */
static PyObject *no_field[7];		     /* class body entries that are not copied */
static Py_ssize_t items_at;		     /* byte offset of a tuple's first item */
static PyObject *fresh;			     /* a tuple that has never been hashed */
static PyObject *record_type;
static richcmpfunc tuple_compare;

/* Return a new reference to the name of a class. */
static PyObject *name_of(PyTypeObject *type)
{
	return PyObject_GetAttrString((PyObject *)type, "__name__");
}

/* Sets a TypeError that begins with the name of the class, and returns NULL. */
static PyObject *refuse(PyTypeObject *type, const char *format, PyObject *what)
{
	PyObject *name = name_of(type);

	if (name)
		PyErr_Format(PyExc_TypeError, format, name, what);
	Py_XDECREF(name);
	return NULL;
}

/*
 * Allocate a record with empty items. The tuple's header fields, such as the cached hash in Python
 * 3.14, are copied from `template_tuple`.
 */
static PyObject *make(PyTypeObject *type, Py_ssize_t count, PyObject ***items)
{
	PyObject *made = PyType_GenericAlloc(type, count);

	if (made) {
		memcpy((char *)made + sizeof(PyVarObject), (char *)fresh + sizeof(PyVarObject),
		       (size_t)items_at - sizeof(PyVarObject));
		*items = (PyObject **)((char *)made + items_at);
	}
	return made;
}

static PyObject *record_new(PyTypeObject *type, PyObject *args, PyObject *named)
{
	PyObject *fields = PyObject_GetAttr((PyObject *)type, match_args);
	PyObject *defaults = PyObject_GetAttr((PyObject *)type, defaults_name);
	Py_ssize_t given = PyTuple_Size(args), count = fields ? PyTuple_Size(fields) : 0, used = 0;
	PyObject **items, *made = fields && defaults ? make(type, count, &items) : NULL;

	if (!made || given > count)
		goto wrong;
	for (Py_ssize_t at = 0; at < count; at++) {
		PyObject *value = NULL;

		if (at < given) {
			value = PyTuple_GetItem(args, at);
		} else {
			PyObject *field = PyTuple_GetItem(fields, at);

			if (named)
				value = PyDict_GetItemWithError(named, field);
			if (value)
				used++;
			else if (!PyErr_Occurred())
				value = PyDict_GetItemWithError(defaults, field);
		}
		if (!value)
			goto wrong;
		items[at] = Py_NewRef(value);
	}
	if (named && used != PyDict_Size(named))
		goto wrong;
	goto done;
wrong:
	Py_CLEAR(made);
	if (!PyErr_Occurred())
		refuse(type, "%U takes exactly the fields %S", fields);
done:
	Py_XDECREF(defaults);
	Py_XDECREF(fields);
	return made;
}

/* replace(**changes): a copy with some fields changed. */
static PyObject *record_replace(PyObject *self, PyObject *args, PyObject *changes)
{
	PyTypeObject *type = Py_TYPE(self);
	PyObject *fields, **items, *made = NULL;
	Py_ssize_t count = PyTuple_Size(self), used = 0;

	if (PyTuple_Size(args))
		return refuse(type, "%U.replace() takes only keyword arguments", NULL);
	fields = PyObject_GetAttr((PyObject *)type, match_args);
	if (fields)
		made = make(type, count, &items);
	for (Py_ssize_t at = 0; made && at < count; at++) {
		PyObject *value = NULL;

		if (changes)
			value = PyDict_GetItemWithError(changes, PyTuple_GetItem(fields, at));
		if (value)
			used++;
		else if (PyErr_Occurred())
			Py_CLEAR(made);
		else
			value = PyTuple_GetItem(self, at);
		if (made)
			items[at] = Py_NewRef(value);
	}
	if (made && changes && used != PyDict_Size(changes)) {
		PyObject *names = PyDict_Keys(changes); /* the values may be secret */

		if (names)
			refuse(type, "%U: unknown field among %S", names);
		Py_XDECREF(names);
		Py_CLEAR(made);
	}
	Py_XDECREF(fields);
	return made;
}

/* Two records are equal only if their classes are the same. */
static PyObject *record_compare(PyObject *self, PyObject *other, int how)
{
	if ((how == Py_EQ || how == Py_NE) && Py_TYPE(self) != Py_TYPE(other))
		return PyBool_FromLong(how == Py_NE);
	return tuple_compare(self, other, how);
}

static int is_field(PyObject *notes, PyObject *key)
{
	return notes && PyDict_GetItemWithError(notes, key);
}

/* Return whether `key` is class metadata, such as __doc__, that records do not need. */
static int is_about(PyObject *key)
{
	for (size_t at = 0; at < sizeof no_field / sizeof *no_field; at++)
		if (key == no_field[at] || !PyUnicode_Compare(key, no_field[at]))
			return 1;
	return 0;
}

/* Copy the non-field attributes of `body` to the class, and return the field defaults. */
static PyObject *fill_class(PyObject *type, PyObject *body, PyObject *notes)
{
	PyObject *defaults = PyDict_New(), *key, *value;
	Py_ssize_t at = 0;

	while (defaults && PyDict_Next(body, &at, &key, &value)) {
		if (is_about(key))
			continue;
		if (is_field(notes, key) ? PyDict_SetItem(defaults, key, value)
					 : PyObject_SetAttr(type, key, value))
			Py_CLEAR(defaults);
	}
	return defaults;
}

/* make_class(name, body): create a record class whose fields are the annotated names. */
static PyObject *make_class(PyObject *self, PyObject *args)
{
	PyObject *name, *body, *module, *whole = NULL, *notes, *fields = NULL, *bases = NULL;
	PyObject *type = NULL, *defaults = NULL, *key, *value;
	PyMemberDef *members = NULL;
	Py_ssize_t at = 0, count = 0;

	(void)self;
	if (!PyArg_ParseTuple(args, "UO!", &name, &PyDict_Type, &body))
		return NULL;
	module = PyDict_GetItemString(body, "__module__");
	notes = PyDict_GetItemString(body, "__annotations__");
	whole = module ? PyUnicode_FromFormat("%U.%U", module, name) : Py_NewRef(name);
	fields = PyTuple_New(notes ? PyDict_Size(notes) : 0);
	bases = PyTuple_Pack(1, record_type);
	members = calloc((size_t)(fields ? PyTuple_Size(fields) : 0) + 1, sizeof *members);
	if (!members)
		PyErr_NoMemory();
	if (!whole || !fields || !bases || !members)
		goto done;
	while (notes && PyDict_Next(notes, &at, &key, &value)) {
		/* The string stays valid because __match_args__ holds a reference to `key`. */
		members[count].name = PyUnicode_AsUTF8AndSize(key, NULL);
		members[count].type = T_OBJECT_EX;
		members[count].offset = items_at + count * (Py_ssize_t)sizeof(PyObject *);
		members[count].flags = READONLY;
		if (!members[count].name)
			goto done;
		PyTuple_SetItem(fields, count++, Py_NewRef(key));
	}
	{
		PyType_Slot slots[] = { { count ? Py_tp_members : 0, members }, { 0, NULL } };
		PyType_Spec spec = { .flags = Py_TPFLAGS_DEFAULT, .slots = slots };

		spec.name = PyUnicode_AsUTF8AndSize(whole, NULL);
		type = spec.name ? PyType_FromSpecWithBases(&spec, bases) : NULL;
	}
	if (type)
		defaults = fill_class(type, body, notes);
	if (!defaults || PyObject_SetAttr(type, match_args, fields) ||
	    PyObject_SetAttr(type, defaults_name, defaults))
		Py_CLEAR(type);
done:
	free(members);
	Py_XDECREF(whole);
	Py_XDECREF(fields);
	Py_XDECREF(bases);
	Py_XDECREF(defaults);
	return type;
}

/* Determine the offset of tuple items. Returns whether a test tuple confirms it. */
static int find_items(void)
{
	PyObject *size = PyObject_GetAttrString((PyObject *)&PyTuple_Type, "__basicsize__");
	PyObject *two = PyTuple_Pack(2, Py_None, Py_Ellipsis);
	PyObject **items;
	int is_there = 0;

	if (size && two) {
		items_at = PyLong_AsSsize_t(size);
		items = (PyObject **)((char *)two + items_at);
		is_there = items_at >= (Py_ssize_t)sizeof(PyVarObject) && items[0] == Py_None &&
			   items[1] == Py_Ellipsis;
	}
	Py_XDECREF(size);
	fresh = two;
	return is_there;
}

static int begin(PyObject *module)
{
	static const char *const names[] = {
		"__module__",		 "__qualname__", "__doc__",	      "__firstlineno__",
		"__static_attributes__", "__annotate__", "__annotate_func__",
	};
	static PyMethodDef methods[] = {
		{ "replace", (PyCFunction)(void (*)(void))record_replace,
		  METH_VARARGS | METH_KEYWORDS, "Return a copy with some fields changed." },
		{ NULL, NULL, 0, NULL },
	};
	PyType_Slot slots[] = {
		{ Py_tp_new, (void *)record_new },
		{ Py_tp_richcompare, (void *)record_compare },
		{ Py_tp_hash, PyType_GetSlot(&PyTuple_Type, Py_tp_hash) },
		{ Py_tp_methods, methods },
		{ 0, NULL },
	};
	PyType_Spec spec = { .name = "lowsuper.core.record.Record",
			     .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_BASETYPE,
			     .slots = slots };
	PyObject *bases;

	tuple_compare = (richcmpfunc)PyType_GetSlot(&PyTuple_Type, Py_tp_richcompare);
	match_args = PyUnicode_InternFromString("__match_args__");
	defaults_name = PyUnicode_InternFromString("_defaults");
	for (size_t at = 0; at < sizeof names / sizeof *names; at++)
		if (!(no_field[at] = PyUnicode_InternFromString(names[at])))
			return -1;
	bases = PyTuple_Pack(1, &PyTuple_Type);
	if (!match_args || !defaults_name || !bases)
		return -1;
	record_type = PyType_FromSpecWithBases(&spec, bases);
	Py_DECREF(bases);
	return record_type ? PyModule_AddObjectRef(module, "Record", record_type) : -1;
}

#define FIRST_UNTESTED_PYTHON 0x030f0000	/* 3.15 */

PyMODINIT_FUNC PyInit__record(void);
PyMODINIT_FUNC PyInit__record(void)
{
	static PyMethodDef functions[] = {
		{ "make_class", make_class, METH_VARARGS, "Return a record class." },
		{ NULL, NULL, 0, NULL },
	};
	static struct PyModuleDef definition = { PyModuleDef_HEAD_INIT, .m_name = "lowsuper._record",
						 .m_size = -1, .m_methods = functions };
	PyObject *module;

	/* The stable ABI does not cover the layout of tuples. core/record.py has a fallback. */
	if (Py_Version >= FIRST_UNTESTED_PYTHON) {
		PyErr_SetString(PyExc_ImportError, "not tested with this version of Python");
		return NULL;
	}
	if (!find_items()) {
		if (!PyErr_Occurred())
			PyErr_SetString(PyExc_ImportError, "unsupported tuple layout");
		return NULL;
	}
	module = PyModule_Create(&definition);
	if (module && begin(module))
		Py_CLEAR(module);
	return module;
}
