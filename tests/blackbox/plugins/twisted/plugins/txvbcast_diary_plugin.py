"""Register the recording key-value store as a plugin for a session's nodes."""

from tests.blackbox.diary import DiaryFactory

diary = DiaryFactory()
