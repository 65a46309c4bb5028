"""Announce, defer and record this node's absences.

Each begins with a :class:`~txvbcast.core.base.notice.Notice`, which :mod:`.absences` passes to the core.
"""
