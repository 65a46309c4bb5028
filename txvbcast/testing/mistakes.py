"""The mistakes that :func:`~txvbcast.testing.check_manager` reports."""

from typing import Any, Final

from txvbcast.errors import reduce_error


class ManagerMistake(AssertionError):
    """A mistake that ``check_manager`` has found. The message describes it, and gives the evidence and the seed.

    :ivar kind: ``methods``, ``commit``, ``result``, ``determinism``, ``prepare``, ``abort``, ``restart``,
        ``snapshot``, ``hang``, ``reservation``, ``recommit``, ``conflict``, ``view``, ``group`` or ``width``.
    :ivar seed: the seed that shows the mistake.
    """

    def __init__(self, kind: str, seed: int, evidence: str) -> None:
        super().__init__(f"the resource manager {_MISTAKES[kind]}: {evidence}; to repeat this run, pass seeds=[{seed}]")
        self.kind = kind
        self.seed = seed

    def __reduce__(self) -> tuple[Any, ...]:
        return reduce_error(self)


_MISTAKES: Final = {
    "methods": "is incomplete",
    "commit": "raises an exception in commit(), which stops the node or fails an SQL transaction",
    "result": "returns a value of the wrong type",
    "abort": "does not undo prepare() in abort()",
    "determinism": "is not deterministic",
    "prepare": "needs prepare() before commit(), but broadcast mode and absent nodes skip the vote",
    "restart": "does not continue from its applied_seq after a restart",
    "snapshot": "does not restore its whole state from a snapshot",
    "hang": "hangs",
    "reservation": "keeps a reservation that nothing will release",
    "recommit": "cannot commit a transaction after its abort(), as a node requires after installing a snapshot",
    "conflict": "votes yes on transactions that conflict, so both can commit",
    "view": "has a snapshot view that shows later commits, which a restored node then applies twice",
    "group": "depends on state that lasts for a database transaction, so group_commit would make the nodes differ",
    "width": "does not store seqs with 64 bits, which they need after a recovery",
}


class Evidence(Exception):
    """Evidence of a mistake, by default of the stage's kind."""

    def __init__(self, evidence: str, kind: str = "", cause: BaseException | None = None) -> None:
        super().__init__(evidence)
        self.kind = kind
        self.__cause__ = cause
