"""Announce, defer and record this node's absences."""
