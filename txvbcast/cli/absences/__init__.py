"""The commands that announce absences."""
