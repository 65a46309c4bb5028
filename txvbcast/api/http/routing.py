"""Declare each HTTP route on its handler, together with the permission that is checked before the handler runs."""

from collections.abc import Callable, Mapping
from functools import cached_property
from typing import TYPE_CHECKING, Any, Protocol, cast

import attrs
from twisted.web.resource import IResource
from twisted.web.server import Request
from werkzeug.routing import BaseConverter

from txvbcast.api.http.audit import audit
from txvbcast.api.http.problems import Problem
from txvbcast.api.http.site import ApiRequest, Permit, auth_of
from txvbcast.security.access import OPEN, Access
from txvbcast.security.requirements import Requirement

if TYPE_CHECKING:
    from klein import Klein


@attrs.frozen
class _Route:
    method: str
    path: str
    need: Requirement


def route[Handler: Callable[..., Any]](method: str, path: str, need: Requirement) -> Callable[[Handler], Handler]:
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

    :ivar needs: the required permission of each route, by method and path.
    :raises ValueError: if a route is declared twice.
    """

    def __init__(self, *classes: type) -> None:
        self.needs: dict[tuple[str, str], Requirement] = {}
        self._endpoints: list[tuple[_Route, str, Callable[..., Any]]] = []
        self._error_handlers: list[tuple[type[Exception], Callable[..., Any]]] = []
        for owner in classes:
            for name, member in vars(owner).items():
                if isinstance(declared := getattr(member, "route", None), _Route):
                    self._add(owner, name, declared)

    def handle_errors[Handler: Callable[..., Any]](self, kind: type[Exception]) -> Callable[[Handler], Handler]:
        """Return a decorator for the API's method that responds to errors of this kind. The first match applies."""

        def declare(handler: Handler) -> Handler:
            self._error_handlers.append((kind, handler))
            return handler

        return declare

    @cached_property
    def app(self) -> Klein:
        """The Klein application, which is built on first use.

        That takes at least 50 ms, and installs Twisted's default reactor unless the process has installed one.
        """
        from klein import Klein  # not at the top: importing it installs a reactor

        app = Klein()
        app.url_map.converters["anything"] = _Anything
        for declared, endpoint, checked in self._endpoints:
            app.route(declared.path, methods=[declared.method], endpoint=endpoint)(checked)
        for kind, handler in self._error_handlers:
            app.handle_errors(kind)(handler)
        return app

    def resource(self, api: RoutedApi) -> IResource:
        """Return the resource that serves these routes with the handlers of ``api``."""
        return self.app.__get__(api, type(api)).resource()  # bind it, as if it were a class attribute

    def _add(self, owner: type, name: str, declared: _Route) -> None:
        def checked(api: RoutedApi, request: Request, /, **variables: Any) -> Any:
            if declared.need.is_administrative:
                audit(request)
            auth = auth_of(request)
            if auth is not OPEN:
                declared.need.check(api.access, auth)
                cast(ApiRequest, request).permit = Permit(api.access, declared.need, api.access.granted(auth))
            handlers = api.handlers[owner]
            if isinstance(handlers, Unavailable):
                raise Problem("not-found", handlers.detail)
            return getattr(handlers, name)(request, **variables)

        if (declared.method, declared.path) in self.needs:
            raise ValueError(f"{declared.method} {declared.path} is declared twice")
        self.needs[declared.method, declared.path] = declared.need
        self._endpoints.append((declared, f"{owner.__name__}.{name}", checked))
