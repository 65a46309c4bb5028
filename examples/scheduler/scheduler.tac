"""The scheduler as a daemon. $MEMBER names the member on this machine, and $VBCAST_NODE the nodes."""

import os

from scheduler import Scheduler
from twisted.application.service import Application
from twisted.internet import reactor

from txvbcast import exit_on_halt
from txvbcast.client import LeaderService, connect

member = os.environ["MEMBER"]
application = Application("scheduler")
leader = LeaderService(connect, "scheduler", Scheduler(reactor, member).work, runs_on=member, on_halt=exit_on_halt)
leader.setServiceParent(application)
