"""A mypy plugin that refuses `fields.get("key")` if the TypedDict does not declare that key.

mypy itself checks only `fields["key"]`, so a misspelt optional key would count as absent. No plugin
can check `"key" in fields`; index after such a test, or use `get` instead.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from mypy.errorcodes import TYPEDDICT_ITEM
from mypy.nodes import StrExpr
from mypy.plugin import MethodContext, Plugin
from mypy.plugins.default import DefaultPlugin
from mypy.types import Type, TypedDictType

Hook = Callable[[MethodContext], Type]


def check_key(infer_result: Hook, context: MethodContext) -> Type:
    match context.type, context.args:
        case TypedDictType(items=items), [[StrExpr(value=key)], *_] if key not in items:
            context.api.fail(f'TypedDict has no key "{key}"', context.context, code=TYPEDDICT_ITEM)
    return infer_result(context)


class KeyPlugin(Plugin):
    def get_method_hook(self, fullname: str) -> Hook | None:
        if fullname != "typing.Mapping.get":
            return None
        # mypy uses only the first hook that it finds, so this one must call the built-in one.
        return partial(check_key, DefaultPlugin(self.options).get_method_hook(fullname))


def plugin(version: str) -> type[Plugin]:
    return KeyPlugin
