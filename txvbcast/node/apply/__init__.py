"""The apply stage, which passes committed entries and snapshots to the resource managers at their pace."""
