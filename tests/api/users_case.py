"""A fake node with users, for tests of permissions on every port."""

from tests.api.fake_node import FakeNode, Revisions
from tests.api.http.http_case import HttpCase
from txvbcast.api.http.app import HttpApi
from txvbcast.api.http.site import ApiRequest
from txvbcast.node.user_admin import UserAdmin
from txvbcast.security.access import AuthContext, Trust
from txvbcast.security.users import User
from txvbcast.wire.users import Allowed, Permission

EVE = AuthContext(Trust.NAMED, "eve")


def allow(node: FakeNode, *roles: str) -> None:
    """Give eve exactly these roles.  The role ``elsewhere`` covers keys that no sample request uses."""
    node.users.roles["elsewhere"] = (Permission(Allowed.WRITE, b"x/", b"x0"),)
    node.users.roles["k"] = (Permission(Allowed.WRITE, b"k", b"l"),)
    node.users.put("eve", User(roles))
    node.users.recheck_held()


class UsersCase(Revisions, HttpCase):
    """A node with users."""

    def make(self) -> HttpApi:
        node = self.node
        changes = UserAdmin(node, node.users)
        return HttpApi(
            node, 1, self.clock, node.service(self.clock), limits=self.limits, access=node.users, users=changes
        )

    def authenticate_as(self, auth: AuthContext) -> None:
        """Treat all further requests as authenticated as ``auth``, regardless of their connection."""
        self.patch(ApiRequest, "auth", property(lambda request: auth, lambda request, description: None))
