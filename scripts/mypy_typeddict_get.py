"""A mypy plugin that rejects ``get`` with a key that a TypedDict does not declare, which mypy itself accepts."""

from collections.abc import Callable

from mypy.errorcodes import TYPEDDICT_ITEM
from mypy.nodes import StrExpr
from mypy.plugin import MethodSigContext, Plugin
from mypy.types import FunctionLike, TypedDictType


class TypedDictGetPlugin(Plugin):
    def get_method_signature_hook(self, fullname: str) -> Callable[[MethodSigContext], FunctionLike] | None:
        return _check_key if fullname == "typing.Mapping.get" else None


def _check_key(context: MethodSigContext) -> FunctionLike:
    match context.type, context.args:
        case TypedDictType(items=declared), [[StrExpr(value=key)], *_] if key not in declared:
            context.api.fail(f'TypedDict has no key "{key}"', context.context, code=TYPEDDICT_ITEM)
    return context.default_signature


def plugin(version: str) -> type[Plugin]:
    """Return the plugin's class. mypy calls this function."""
    return TypedDictGetPlugin
