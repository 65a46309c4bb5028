"""Declares the paths of the HTTP interface, each with the right that it needs, which is looked at first."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, TypeVar

from klein import Klein

from txvbcast.api.http.site import visitor_of
from txvbcast.security.access import OPEN
from txvbcast.security.requirements import Need

Handler = TypeVar("Handler", bound=Callable[..., Any])


class Routes:
    """Those of one interface, whose objects have their :class:`~txvbcast.security.access.Access` as ``access``.

    :ivar needs: by method and path.
    """

    def __init__(self) -> None:
        self.app = Klein()
        self.needs: dict[tuple[str, str], Need] = {}

    def __call__(self, method: str, path: str, need: Need) -> Callable[[Handler], Handler]:
        """Have a function answer requests of ``method`` to ``path`` from whoever is allowed ``need``."""

        def declare(handler: Handler) -> Handler:
            @functools.wraps(handler)
            def checked(api: Any, request: Any, **found: Any) -> Any:
                visitor = visitor_of(request)
                if visitor is not OPEN:
                    need.check(api.access, visitor)
                return handler(api, request, **found)

            self.needs[method, path] = need
            self.app.route(path, methods=[method])(checked)
            return handler

        return declare
