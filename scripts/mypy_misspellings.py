"""A mypy plugin that rejects three misspellings which mypy itself accepts.

- ``member.get("lnked")`` and ``"lnked" in member``, where a TypedDict does not declare the key.
- ``standing in ("normal", "faild")``, where a ``Literal`` type does not have the value. The tuple may be a ``Final``.
"""

from collections.abc import Callable

from mypy.errorcodes import COMPARISON_OVERLAP, TYPEDDICT_ITEM
from mypy.nodes import ComparisonExpr, StrExpr
from mypy.plugin import MethodContext, MethodSigContext, Plugin
from mypy.typeops import try_getting_str_literals_from_type
from mypy.types import FunctionLike, NoneType, TupleType, Type, TypedDictType, flatten_nested_unions, get_proper_type


class MisspellingsPlugin(Plugin):
    def get_method_signature_hook(self, fullname: str) -> Callable[[MethodSigContext], FunctionLike] | None:
        return _check_get if fullname == "typing.Mapping.get" else None

    def get_method_hook(self, fullname: str) -> Callable[[MethodContext], Type] | None:
        return _check_in if fullname.endswith(".__contains__") else None


def _check_key(context: MethodContext | MethodSigContext, mapping: Type) -> None:
    items = flatten_nested_unions([mapping])
    match context.args:
        case [[StrExpr(value=key)], *_] if all(_lacks(each, key) for each in items):
            context.api.fail(f'TypedDict has no key "{key}"', context.context, code=TYPEDDICT_ITEM)


def _lacks(mapping: Type, key: str) -> bool:
    mapping = get_proper_type(mapping)
    return isinstance(mapping, TypedDictType) and key not in mapping.items


def _check_get(context: MethodSigContext) -> FunctionLike:
    _check_key(context, context.type)
    return context.default_signature


def _check_in(context: MethodContext) -> Type:
    match context.type, context.context:
        case TypedDictType(), ComparisonExpr(operands=[_, mapping]):
            _check_key(context, context.api.get_expression_type(mapping))  # in a union, one member needs the key
        case TupleType(items=listed), ComparisonExpr() if len(possible := _strings(context.arg_types[0])) > 1:
            for value in sorted(_strings(listed) - possible):
                context.api.fail(f'The left operand is never "{value}"', context.context, code=COMPARISON_OVERLAP)
    return context.default_return_type


def _strings(types: list[Type]) -> set[str]:
    """Return the values of literal string types, ignoring None. The set is empty if there is any other type."""
    items = [each for each in flatten_nested_unions(types) if not isinstance(each, NoneType)]
    found = [try_getting_str_literals_from_type(each) or [] for each in items]
    return set().union(*found) if all(found) else set()


def plugin(version: str) -> type[Plugin]:
    """Return the plugin's class. mypy calls this function."""
    return MisspellingsPlugin
