"""Transfer the state of one key-value store to another, as a snapshot does."""

import msgspec

from txvbcast.kv.manager import KeyValueManager


def install_snapshot(source: KeyValueManager, target: KeyValueManager) -> None:
    """Replace the state of ``target`` by that of ``source``, which must not have been snapshotted before."""
    seq = source.store.last_applied
    for title, table in target.tables.items():
        rows = dict(source.tables[title].changed_rows())
        packed = msgspec.msgpack.encode({name: row for name, row in rows.items() if row is not None})
        table.restore_rows(msgspec.msgpack.decode(packed, type=dict[str, table.row_type]), seq)
    target.restore_rows({name: row for name, row in filter(None, source.changed_rows()) if row is not None}, seq)
