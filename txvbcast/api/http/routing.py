"""Declare each HTTP route on its handler, together with the permission that is checked before the handler runs."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Protocol, TypeVar

import attrs
from klein import Klein
from twisted.web.server import Request
from werkzeug.routing import BaseConverter

from txvbcast.api.http.audit import audit
from txvbcast.api.http.problems import Problem
from txvbcast.api.http.site import auth_of
from txvbcast.security.access import OPEN, Access
from txvbcast.security.requirements import Requirement

Handler = TypeVar("Handler", bound=Callable[..., Any])


@attrs.frozen
class _Route:
    method: str
    path: str
    need: Requirement


def route(method: str, path: str, need: Requirement) -> Callable[[Handler], Handler]:
    """Return a decorator that routes ``method`` and ``path`` to a method, and requires the permission ``need``.

    The method receives the request, and each variable of the path as a keyword argument.
    """

    def declare(handler: Handler) -> Handler:
        vars(handler)["route"] = _Route(method, path, need)
        return handler

    return declare


@attrs.frozen
class Unavailable:
    """A stand-in for handlers that a node lacks. Their routes respond with not-found and ``detail``."""

    detail: str


class RoutedApi(Protocol):
    """The object to which :attr:`Routes.app` is bound.

    :ivar handlers: an instance of each handler class, or :class:`Unavailable`.
    """

    access: Access
    handlers: Mapping[type, object]


class _Anything(BaseConverter):
    """A URL converter that matches the rest of the path, including slashes and newlines."""

    part_isolating = False
    regex = "(?s:.+)"


class Routes:
    """The routes that are declared on the methods of some handler classes.

    :ivar app: the Klein application, to be used as a class attribute of a :class:`RoutedApi`.
    :ivar needs: the required permission of each route, by method and path.
    :raises ValueError: if a route is declared twice.
    """

    def __init__(self, *classes: type) -> None:
        self.app = Klein()
        self.app.url_map.converters["anything"] = _Anything
        self.needs: dict[tuple[str, str], Requirement] = {}
        for owner in classes:
            for name, member in vars(owner).items():
                if isinstance(declared := getattr(member, "route", None), _Route):
                    self._add(owner, name, declared)

    def _add(self, owner: type, name: str, declared: _Route) -> None:
        def checked(api: RoutedApi, request: Request, /, **variables: Any) -> Any:
            if declared.need.is_administrative:
                audit(request)
            auth = auth_of(request)
            if auth is not OPEN:
                declared.need.check(api.access, auth)
            handlers = api.handlers[owner]
            if isinstance(handlers, Unavailable):
                raise Problem("not-found", handlers.detail)
            return getattr(handlers, name)(request, **variables)

        if (declared.method, declared.path) in self.needs:
            raise ValueError(f"{declared.method} {declared.path} is declared twice")
        self.needs[declared.method, declared.path] = declared.need
        self.app.route(declared.path, methods=[declared.method], endpoint=f"{owner.__name__}.{name}")(checked)
