/*
 * A faster C implementation of the record classes in core/base/record.py.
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
static PyObject *metadata_names[7];	     /* class body entries that are not copied */
static Py_ssize_t items_offset;		     /* byte offset of a tuple's first item */
static PyObject *template_tuple;	     /* a tuple that has never been hashed */
static PyObject *record_type;
static richcmpfunc tuple_compare;

/* Return a new reference to the name of a class. */
static PyObject *name_of(PyTypeObject *type)
{
	return PyObject_GetAttrString((PyObject *)type, "__name__");
}

/* Sets a TypeError that begins with the name of the class, and returns NULL. */
static PyObject *type_error(PyTypeObject *type, const char *format, PyObject *detail)
{
	PyObject *name = name_of(type);

	if (name)
		PyErr_Format(PyExc_TypeError, format, name, detail);
	Py_XDECREF(name);
	return NULL;
}

/*
 * Allocate a record with empty items. The tuple's header fields, such as the cached hash in Python
 * 3.14, are copied from `template_tuple`.
 */
static PyObject *record_alloc(PyTypeObject *type, Py_ssize_t count, PyObject ***items)
{
	PyObject *record = PyType_GenericAlloc(type, count);

	if (record) {
		memcpy((char *)record + sizeof(PyVarObject),
		       (char *)template_tuple + sizeof(PyVarObject),
		       (size_t)items_offset - sizeof(PyVarObject));
		*items = (PyObject **)((char *)record + items_offset);
	}
	return record;
}

static PyObject *record_new(PyTypeObject *type, PyObject *args, PyObject *kwargs)
{
	PyObject *fields = PyObject_GetAttr((PyObject *)type, match_args);
	PyObject *defaults = PyObject_GetAttr((PyObject *)type, defaults_name);
	Py_ssize_t nargs = PyTuple_Size(args), count = fields ? PyTuple_Size(fields) : 0, used = 0;
	PyObject **items, *record = fields && defaults ? record_alloc(type, count, &items) : NULL;

	if (!record || nargs > count)
		goto error;
	for (Py_ssize_t pos = 0; pos < count; pos++) {
		PyObject *value = NULL;

		if (pos < nargs) {
			value = PyTuple_GetItem(args, pos);
		} else {
			PyObject *field = PyTuple_GetItem(fields, pos);

			if (kwargs)
				value = PyDict_GetItemWithError(kwargs, field);
			if (value)
				used++;
			else if (!PyErr_Occurred())
				value = PyDict_GetItemWithError(defaults, field);
		}
		if (!value)
			goto error;
		items[pos] = Py_NewRef(value);
	}
	if (kwargs && used != PyDict_Size(kwargs))
		goto error;
	goto done;
error:
	Py_CLEAR(record);
	if (!PyErr_Occurred())
		type_error(type, "%U takes exactly the fields %S", fields);
done:
	Py_XDECREF(defaults);
	Py_XDECREF(fields);
	return record;
}

/* replace(**changes): a copy with some fields changed. */
static PyObject *record_replace(PyObject *self, PyObject *args, PyObject *changes)
{
	PyTypeObject *type = Py_TYPE(self);
	PyObject *fields, **items, *record = NULL;
	Py_ssize_t count = PyTuple_Size(self), used = 0;

	if (PyTuple_Size(args))
		return type_error(type, "%U.replace() takes only keyword arguments", NULL);
	fields = PyObject_GetAttr((PyObject *)type, match_args);
	if (fields)
		record = record_alloc(type, count, &items);
	for (Py_ssize_t pos = 0; record && pos < count; pos++) {
		PyObject *value = NULL;

		if (changes)
			value = PyDict_GetItemWithError(changes, PyTuple_GetItem(fields, pos));
		if (value)
			used++;
		else if (PyErr_Occurred())
			Py_CLEAR(record);
		else
			value = PyTuple_GetItem(self, pos);
		if (record)
			items[pos] = Py_NewRef(value);
	}
	if (record && changes && used != PyDict_Size(changes)) {
		PyObject *names = PyDict_Keys(changes); /* the values may be secret */

		if (names)
			type_error(type, "%U: unknown field among %S", names);
		Py_XDECREF(names);
		Py_CLEAR(record);
	}
	Py_XDECREF(fields);
	return record;
}

/* Two records are equal only if their classes are the same. */
static PyObject *record_compare(PyObject *self, PyObject *other, int op)
{
	if ((op == Py_EQ || op == Py_NE) && Py_TYPE(self) != Py_TYPE(other))
		return PyBool_FromLong(op == Py_NE);
	return tuple_compare(self, other, op);
}

static int is_field(PyObject *annotations, PyObject *key)
{
	return annotations && PyDict_GetItemWithError(annotations, key);
}

/* Return whether `key` is class metadata, such as __doc__, that records do not need. */
static int is_metadata(PyObject *key)
{
	for (size_t pos = 0; pos < sizeof metadata_names / sizeof *metadata_names; pos++)
		if (key == metadata_names[pos] || !PyUnicode_Compare(key, metadata_names[pos]))
			return 1;
	return 0;
}

/* Copy the non-field attributes of `body` to the class, and return the field defaults. */
static PyObject *fill_class(PyObject *type, PyObject *body, PyObject *annotations)
{
	PyObject *defaults = PyDict_New(), *key, *value;
	Py_ssize_t pos = 0;

	while (defaults && PyDict_Next(body, &pos, &key, &value)) {
		if (is_metadata(key))
			continue;
		if (is_field(annotations, key) ? PyDict_SetItem(defaults, key, value)
					 : PyObject_SetAttr(type, key, value))
			Py_CLEAR(defaults);
	}
	return defaults;
}

/* make_class(name, body): create a record class whose fields are the annotated names. */
static PyObject *make_class(PyObject *self, PyObject *args)
{
	PyObject *name, *body, *module, *full_name = NULL, *annotations;
	PyObject *fields = NULL, *bases = NULL;
	PyObject *type = NULL, *defaults = NULL, *key, *value;
	PyMemberDef *members = NULL;
	Py_ssize_t pos = 0, count = 0;

	(void)self;
	if (!PyArg_ParseTuple(args, "UO!", &name, &PyDict_Type, &body))
		return NULL;
	module = PyDict_GetItemString(body, "__module__");
	annotations = PyDict_GetItemString(body, "__annotations__");
	full_name = module ? PyUnicode_FromFormat("%U.%U", module, name) : Py_NewRef(name);
	fields = PyTuple_New(annotations ? PyDict_Size(annotations) : 0);
	bases = PyTuple_Pack(1, record_type);
	members = calloc((size_t)(fields ? PyTuple_Size(fields) : 0) + 1, sizeof *members);
	if (!members)
		PyErr_NoMemory();
	if (!full_name || !fields || !bases || !members)
		goto done;
	while (annotations && PyDict_Next(annotations, &pos, &key, &value)) {
		/* The string stays valid because __match_args__ holds a reference to `key`. */
		members[count].name = PyUnicode_AsUTF8AndSize(key, NULL);
		members[count].type = T_OBJECT_EX;
		members[count].offset = items_offset + count * (Py_ssize_t)sizeof(PyObject *);
		members[count].flags = READONLY;
		if (!members[count].name)
			goto done;
		PyTuple_SetItem(fields, count++, Py_NewRef(key));
	}
	{
		PyType_Slot slots[] = { { count ? Py_tp_members : 0, members }, { 0, NULL } };
		PyType_Spec spec = { .flags = Py_TPFLAGS_DEFAULT, .slots = slots };

		spec.name = PyUnicode_AsUTF8AndSize(full_name, NULL);
		type = spec.name ? PyType_FromSpecWithBases(&spec, bases) : NULL;
	}
	if (type)
		defaults = fill_class(type, body, annotations);
	if (!defaults || PyObject_SetAttr(type, match_args, fields) ||
	    PyObject_SetAttr(type, defaults_name, defaults))
		Py_CLEAR(type);
done:
	free(members);
	Py_XDECREF(full_name);
	Py_XDECREF(fields);
	Py_XDECREF(bases);
	Py_XDECREF(defaults);
	return type;
}

/* Determine the offset of tuple items. Returns whether a test tuple confirms it. */
static int find_items(void)
{
	PyObject *size = PyObject_GetAttrString((PyObject *)&PyTuple_Type, "__basicsize__");
	PyObject *pair = PyTuple_Pack(2, Py_None, Py_Ellipsis);
	PyObject **items;
	int is_valid = 0;

	if (size && pair) {
		items_offset = PyLong_AsSsize_t(size);
		items = (PyObject **)((char *)pair + items_offset);
		is_valid = items_offset >= (Py_ssize_t)sizeof(PyVarObject) && items[0] == Py_None &&
			   items[1] == Py_Ellipsis;
	}
	Py_XDECREF(size);
	template_tuple = pair;
	return is_valid;
}

static int init_module(PyObject *module)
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
	PyType_Spec spec = { .name = "lowsuper.core.base.record.Record",
			     .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_BASETYPE,
			     .slots = slots };
	PyObject *bases;

	tuple_compare = (richcmpfunc)PyType_GetSlot(&PyTuple_Type, Py_tp_richcompare);
	match_args = PyUnicode_InternFromString("__match_args__");
	defaults_name = PyUnicode_InternFromString("_defaults");
	for (size_t pos = 0; pos < sizeof names / sizeof *names; pos++)
		if (!(metadata_names[pos] = PyUnicode_InternFromString(names[pos])))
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
	static struct PyModuleDef definition = {
		PyModuleDef_HEAD_INIT,
		.m_name = "lowsuper._record",
		.m_size = -1,
		.m_methods = functions,
	};
	PyObject *module;

	/* The stable ABI does not cover the layout of tuples. core/base/record.py has a fallback. */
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
	if (module && init_module(module))
		Py_CLEAR(module);
	return module;
}
