"""Convert the users and roles of an etcd snapshot, without giving anyone a permission that etcd did not give."""

from collections.abc import Iterable, Iterator
from typing import Any, Final

from txvbcast.api.etcd.dbfile.accounts import BUILT_IN_ROLES, permissions_of
from txvbcast.api.etcd.dbfile.withdrawn import Withdrawn
from txvbcast.builtin.users import UsersManager
from txvbcast.interfaces import Tx
from txvbcast.security.identity import check_user
from txvbcast.security.passwords import from_bcrypt
from txvbcast.security.permissions import ADMIN, BUILT_IN, ROOT
from txvbcast.security.users import Users
from txvbcast.wire.account_rows import AccountRow
from txvbcast.wire.messages import LEVEL, Mode
from txvbcast.wire.users import (
    NAME_CHARS_MAX,
    USERS_MANAGER,
    AddRole,
    AddUser,
    ChangeUser,
    Command,
    UserFailure,
    decode_outcome,
    encode_command,
    why,
)

#: The prefix for a user or role whose name has another meaning in txvbcast.
RENAMED: Final = "etcd-"
#: The number of warnings that are listed. The rest are only counted.
WARNINGS_MAX: Final = 50


class ImportedAccounts:
    """The users and roles of a new cluster, after those of etcd were added under the cluster's own rules.

    :param roles: etcd's ``Role`` messages.
    :param users: etcd's ``User`` messages.
    :param had_auth: whether etcd had authentication enabled, or None if that is unknown.
    :param keeps_access: whether the restored node has etcd's access policy, or the snapshot's cluster had it.
    :ivar roles: the number of roles that were carried over.
    :ivar users: the number of users that were carried over.
    :ivar passwords: the number of passwords that were carried over.
    :ivar without_password: the names of the users that were carried over without one.
    """

    def __init__(
        self, roles: Iterable[Any], users: Iterable[Any], had_auth: bool | None = None, keeps_access: bool = False
    ) -> None:
        self.roles = self.users = self.passwords = 0
        self.without_password: list[str] = []
        table = self._table = Users()
        table.etcd_had_auth, table.kept_etcd_access = had_auth, keeps_access
        self._manager = UsersManager(table)
        self._manager.on_level(LEVEL, 1)
        self._role_names = {ROOT: ADMIN}  # the new name of each role that was carried over
        self._warnings: list[str] = []
        self._unlisted = 0
        for kind, records, add in (("role", roles, self._add_role), ("user", users, self._add_user)):
            for record in records:
                try:
                    add(record.name.decode(), record)
                except ValueError as error:
                    name = record.name[: 2 * NAME_CHARS_MAX].decode(errors="replace")
                    self._warn(f"{kind} {name!r} is not carried over: {error}")

    def withdraw(self, withdrawn: Withdrawn) -> None:
        """Carry over the revoked keys and the removals of users."""
        self._table.withdrawals.revoked, self._table.withdrawals.removals = withdrawn.revoked, withdrawn.removals

    def rows(self) -> Iterator[tuple[str, AccountRow]]:
        """Return the snapshot rows of all users and roles."""
        return self._manager.all_rows()

    def warnings(self) -> list[str]:
        """Describe what was renamed or left out."""
        more = [f"{self._unlisted} more warnings about users and roles are not shown"] if self._unlisted else []
        return self._warnings + more

    def _add_role(self, name: str, record: Any) -> None:
        permissions = permissions_of(record)
        if name == ROOT or BUILT_IN_ROLES.get(name) == permissions:
            self._role_names.setdefault(name, name)
        else:
            new_name = RENAMED + name if name in BUILT_IN else name
            self._apply(AddRole(new_name, permissions))
            self._role_names[name] = new_name
            if new_name != name:
                self._warn(f"role {name!r} is renamed to {new_name!r}, because txvbcast has a built-in role {name!r}")
        self.roles += 1

    def _add_user(self, name: str, record: Any) -> None:
        check_user(name)
        roles = tuple(self._role_names[role] for role in record.roles if role in self._role_names)
        password = b""
        if record.password and not record.options.no_password:
            try:
                password = from_bcrypt(record.password)
            except ValueError as error:
                self._warn(f"the password of user {name!r} is not carried over: {error}")
        if name != ADMIN:
            self._apply(AddUser(name, password, roles))
        elif ADMIN in roles:
            self._apply(ChangeUser(name, grant=roles, password=password))
        else:
            self._apply(AddUser(RENAMED + name, password, roles))
            self._warn(f"user {name!r} is renamed to {RENAMED + name!r}, because {name!r} is txvbcast's administrator")
        self.users += 1
        self.passwords += bool(password)
        if not password:
            self.without_password.append(name)

    def _apply(self, command: Command) -> None:
        """Apply a command, and raise ValueError with the reason if it is rejected."""
        outcome = decode_outcome(
            self._manager.commit(Tx(USERS_MANAGER, encode_command(command), Mode.BROADCAST, "", 0))
        )
        if outcome.failure is UserFailure.MALFORMED:
            raise ValueError("its name, or a key in its permissions, is too long")
        if outcome.failure:
            raise ValueError(why(outcome))

    def _warn(self, text: str) -> None:
        if len(self._warnings) < WARNINGS_MAX:
            self._warnings.append(text)
        else:
            self._unlisted += 1
