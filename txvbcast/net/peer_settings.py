"""Compare the cluster-wide settings that linked members report."""

from __future__ import annotations

from txvbcast.config.shared import NAMED_SECTIONS
from txvbcast.wire.messages import PeerSettings
from txvbcast.wire.status import SettingDifference, SettingsStatus, SettingValue


class SettingsComparison:
    """The latest settings of this node and of each linked member."""

    def __init__(self) -> None:
        self._by_node: dict[int, dict[str, str]] = {}
        self._json: SettingsStatus | None = None  # cached, because the dashboard builds the status often

    def reported(self, node_id: int, message: PeerSettings) -> None:
        """Replace a node's settings. A node that reports none is not compared."""
        self.forget(node_id)
        if message.settings:
            self._by_node[node_id] = {each.key: each.value for each in message.settings}

    def forget(self, node_id: int) -> None:
        """Discard a node's settings."""
        self._by_node.pop(node_id, None)
        self._json = None

    def to_json(self) -> SettingsStatus:
        """Return the IDs of the compared nodes, and each node's value of the settings that differ."""
        if self._json is None:
            found = (SettingDifference(key=key, values=self._differing(key)) for key in self._keys())
            self._json = {"compared": sorted(self._by_node), "differences": [each for each in found if each["values"]]}
        return self._json

    def _keys(self) -> list[str]:
        return sorted({key for settings in self._by_node.values() for key in settings})

    def _differing(self, key: str) -> list[SettingValue]:
        # A missing action or resource manager is a difference. Any other missing key is unknown to that version.
        is_named = key.partition(".")[0] in NAMED_SECTIONS
        values = {node_id: each.get(key) for node_id, each in sorted(self._by_node.items()) if is_named or key in each}
        if len(set(values.values())) == 1:
            return []
        return [{"node_id": node_id, "value": value} for node_id, value in values.items()]
