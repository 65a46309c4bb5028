"""Announce, defer and record this node's absences.

An absence has a different class at each stage, because the stages have different lifetimes and formats. To add a field,
follow ``kind``, which passes through all of them:

* request: ``InactiveBody`` and ``Notice``. Start in ``api/http/absences.py`` and ``adapters/sink.py``.
* core: ``ChangeBegan`` and ``VmChange``, or ``MemberAbsent`` for another member. Start in ``absences.py``.
* announcement: ``Inactive`` and ``PeerCore``. Start in ``core/absences/absence.py`` and
  ``core/absences/proxy_announcements.py``.
* log: ``Departure``, ``StandingEntry`` and ``Member``. Start in ``core/master/member_monitor.py``.
* status: ``MemberStatus``. Start in ``core/status.py``.
* absence history: ``ChangeOpened`` and ``PastAbsence``. Start in ``absence_records.py``.

Give a new wire field the default ``UNSET``, and a field of ``PastAbsence`` a default for older records. Add each wire
field to ``LATER_FIELDS`` in ``tests/wire/test_vectors.py`` and to ``tests/wire/samples.py``, and regenerate the vectors
and the references (see 'Generated files' in ``docs/contributing/testing.md``).

Also check these five points, because mypy does not report a field that is missing there:

* A node that adopts another node's announcement builds its own ``ChangeBegan``, in ``on_proxy_announcement``, and its
  own ``Notice``, in ``_adopt``. A new field with a default is silently lost unless both copy it.
* A node of the last release rejects a request with an unknown field. The command must therefore omit the field unless
  the user has set it.
* Such a node skips an unknown field of a log entry, and then computes a different hash for that entry. The master must
  therefore leave the field ``UNSET`` until the membership table has reached a new ``LEVEL``. A field of ``Inactive``
  alone needs no level.
* Several VM changes can form one absence, so ``VmChanges`` must combine their values.
* The dashboard copies this node's past absences from the history, and those of other members from its timeline, into
  untyped dictionaries. Both need the field.
"""
