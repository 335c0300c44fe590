"""A mypy plugin that checks changes to a record against the record's fields.

The type system cannot say "any of this class's fields, by name", so `Record.replace` is declared
with `**changes: object`. The plugin gives each call the exact signature instead. It does the same
for a method `with_FIELD(**changes)`, which changes the record that is stored in FIELD.

mypy consults no plugin about a call on a type variable, such as `Self`, so name the class instead.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from mypy.nodes import ARG_NAMED_OPT, ARG_STAR2, CallExpr
from mypy.plugin import MethodSigContext, Plugin
from mypy.types import CallableType, Instance, Type, get_proper_type

RECORD = "lowsuper.core.base.record.Record"


def find_fields(candidate: Type | None) -> dict[str, Type] | None:
    """Return the types of a record's fields by name, or None if this is not a record class."""
    record = get_proper_type(candidate)
    if not isinstance(record, Instance) or not record.type.has_base(RECORD):
        return None
    if record.type.fullname == RECORD:  # any record, so its fields are unknown
        return None
    names = [field["name"] for field in record.type.metadata["dataclass"]["attributes"]]
    return {name: declared for name in names if (declared := record.type[name].type)}


def narrow_signature(method: str, context: MethodSigContext) -> CallableType:
    """Replace `**changes` with one optional keyword for each field that the method can change."""
    signature = context.default_signature
    fields = find_fields(context.type)
    if fields is None or signature.arg_kinds != [ARG_STAR2]:
        return signature
    if method != "replace":
        fields = find_fields(fields.get(method.removeprefix("with_")))
        if fields is None:
            message = f'"{method}" must be named after a field that holds a record'
            context.api.fail(message, context.context)
            return signature
    call = context.context
    if isinstance(call, CallExpr) and ARG_STAR2 in call.arg_kinds:
        # The keys of a `**mapping` are unknown, so check only the keywords beside it.
        names = [name for name in call.arg_names if name is not None]
        if all(name in fields for name in names):
            return signature.copy_modified(
                arg_names=[*names, *signature.arg_names],
                arg_kinds=[ARG_NAMED_OPT] * len(names) + signature.arg_kinds,
                arg_types=[fields[name] for name in names] + signature.arg_types,
            )
        fields = {name: fields[name] for name in names if name in fields}
    return signature.copy_modified(
        arg_names=list(fields),
        arg_kinds=[ARG_NAMED_OPT] * len(fields),
        arg_types=list(fields.values()),
    )


class RecordPlugin(Plugin):
    def get_method_signature_hook(
        self, fullname: str
    ) -> Callable[[MethodSigContext], CallableType] | None:
        method = fullname.rpartition(".")[2]
        if method == "replace" or method.startswith("with_"):
            return partial(narrow_signature, method)
        return None


def plugin(version: str) -> type[Plugin]:
    return RecordPlugin
