"""Declare HTTP routes together with the permission that is checked before each handler runs."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, TypeVar

from klein import Klein

from txvbcast.api.http.site import auth_of
from txvbcast.security.access import OPEN
from txvbcast.security.requirements import Requirement

Handler = TypeVar("Handler", bound=Callable[..., Any])


class Routes:
    """A route decorator for one API class, whose instances must have an ``access`` attribute.

    :ivar needs: the required permission of each route, by method and path.
    """

    def __init__(self) -> None:
        self.app = Klein()
        self.needs: dict[tuple[str, str], Requirement] = {}

    def __call__(self, method: str, path: str, need: Requirement) -> Callable[[Handler], Handler]:
        """Return a decorator that routes ``method`` and ``path`` to a handler and requires the permission ``need``."""

        def declare(handler: Handler) -> Handler:
            @functools.wraps(handler)
            def checked(api: Any, request: Any, **found: Any) -> Any:
                auth = auth_of(request)
                if auth is not OPEN:
                    need.check(api.access, auth)
                return handler(api, request, **found)

            self.needs[method, path] = need
            self.app.route(path, methods=[method])(checked)
            return handler

        return declare
