"""Add the directories for txvbcast's plugins to the search path of the bundled Python.

Nothing may replace the bundled libraries, so the other directories are searched after them. ``vbcast`` and ``twistd``
run Python with ``-E``, which makes that possible for ``PYTHONPATH`` too.
"""

import os
import site
import sys

if sys.flags.ignore_environment and not sys.flags.isolated and os.environ.get("PYTHONPATH"):
    for entry in os.environ["PYTHONPATH"].split(os.pathsep):
        try:  # noqa: SIM105 - importing contextlib would slow down every start
            sys.path.append(os.path.abspath(entry))  # twistd may change its working directory
        except OSError:
            pass  # the working directory was deleted
    site.ENABLE_USER_SITE = False  # site would go on to run a usercustomize.py that is meant for another Python
if site.USER_SITE in sys.path:
    sys.path.remove(site.USER_SITE)
    sys.path.append(site.USER_SITE)
site.addsitedir("/usr/local/lib/txvbcast")
