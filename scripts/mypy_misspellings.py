"""A mypy plugin that rejects three misspellings which mypy itself accepts.

- ``member.get("lnked")`` and ``"lnked" in member``, where a TypedDict does not declare the key.
- ``standing in ("normal", "faild")``, where a ``Literal`` type does not have the value. The tuple may be a ``Final``.
"""

from collections.abc import Callable

from mypy.errorcodes import COMPARISON_OVERLAP, TYPEDDICT_ITEM
from mypy.nodes import ComparisonExpr, StrExpr
from mypy.plugin import MethodContext, MethodSigContext, Plugin
from mypy.typeops import try_getting_str_literals_from_type
from mypy.types import (
    FunctionLike,
    NoneType,
    TupleType,
    Type,
    TypedDictType,
    flatten_nested_unions,
    get_proper_types,
)


class MisspellingsPlugin(Plugin):
    def get_method_signature_hook(self, fullname: str) -> Callable[[MethodSigContext], FunctionLike] | None:
        return _check_get if fullname == "typing.Mapping.get" else None

    def get_method_hook(self, fullname: str) -> Callable[[MethodContext], Type] | None:
        # mypy discards an error of __contains__, then tries __iter__, and reports an error of that.
        return _check_in if fullname.endswith((".__contains__", ".__iter__")) else None


def _check_key(context: MethodContext | MethodSigContext, mapping: Type, key: str) -> None:
    """Report a key that no member of a union of TypedDicts declares."""
    members = get_proper_types(flatten_nested_unions([mapping]))
    if all(isinstance(each, TypedDictType) and key not in each.items for each in members):
        context.api.fail(f'TypedDict has no key "{key}"', context.context, code=TYPEDDICT_ITEM)


def _check_get(context: MethodSigContext) -> FunctionLike:
    match context.args:
        case [[StrExpr(value=key)], *_]:
            _check_key(context, context.type, key)
    return context.default_signature


def _check_in(context: MethodContext) -> Type:
    match context.type, context.context:
        case TypedDictType(), ComparisonExpr(operands=[StrExpr(value=key), mapping]):
            _check_key(context, context.api.get_expression_type(mapping), key)
        case TupleType(items=listed), ComparisonExpr(operands=[left, _]):
            possible = _strings([context.api.get_expression_type(left)])
            if len(possible) > 1 and (others := sorted(_strings(listed) - possible)):
                context.api.fail(f'The left operand is never "{others[0]}"', context.context, code=COMPARISON_OVERLAP)
    return context.default_return_type


def _strings(types: list[Type]) -> set[str]:
    """Return the values of literal string types, ignoring None. The set is empty if there is any other type."""
    items = [each for each in flatten_nested_unions(types) if not isinstance(each, NoneType)]
    found = [try_getting_str_literals_from_type(each) or [] for each in items]
    return set().union(*found) if all(found) else set()


def plugin(version: str) -> type[Plugin]:
    """Return the plugin's class. mypy calls this function."""
    return MisspellingsPlugin
