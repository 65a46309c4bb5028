"""Add the directory for txvbcast's plugins to the search path of the bundled Python."""

import site
import sys

# Neither a user's packages nor plugins may replace the bundled libraries, so both are searched last.
if site.USER_SITE in sys.path:
    sys.path.remove(site.USER_SITE)
    sys.path.append(site.USER_SITE)
site.addsitedir("/usr/local/lib/txvbcast")
