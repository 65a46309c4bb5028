"""Tests of ``vbcast kv lead`` as a process, with a fake node. ``tests.cluster.test_slow_leaders`` has real ones."""

import json
import os
import signal
import sys

from twisted.internet import reactor

from tests.api.fake_node import Revisions
from tests.cli import spawning_program
from tests.cli.cli_case import Child, CliCase
from tests.kv.contents import lease_times
from tests.net.samples import free_port
from tests.polling import until
from tests.tiers import extended
from txvbcast.api.http.app import HttpApi
from txvbcast.wire.kv import delete_payload
from txvbcast.wire.kv_operations import RevokeLease, encode_command

HOLD = "trap 'exit 5' TERM; echo held; while kill -0 $PPID; do sleep 0.05 & wait; done"
#: Prints a line once the command itself has exited.
OUTLIVE = "while kill -0 $$ 2>&-; do sleep 0.05; done; echo alone"


@extended
class LeadTests(Revisions, CliCase):
    def keys(self) -> list[str]:
        return [key for key, _, _ in self.node.kv.items("job/")]

    def lead(self, *options: str, script: str = HOLD, **environment: str) -> Child:
        return self.start("kv", "lead", "job", *options, "--", "/bin/sh", "-c", script, **environment)

    async def end(self, child: Child, code: int = 5) -> None:
        child.transport.signalProcess("TERM")
        self.assertEqual(await child.done, code, child.err)

    async def test_command_that_ends_gives_its_code_and_owns_stdout(self) -> None:
        child = self.lead(script='echo "$VBCAST_LOCK_KEY $VBCAST_LOCK_TOKEN"; exit 7')
        self.assertEqual(await child.done, 7)
        self.assertRegex(child.out, rb"\Ajob/[0-9a-f]+ 2\n\Z")
        log = ["vbcast: leading under lock 'job', with token 2", "vbcast: releasing lock 'job': its work has ended"]
        self.assertEqual((child.err.decode().splitlines(), lease_times(self.node.kv)), (log, {}))

    async def test_group_of_a_command_that_ends_may_finish_within_the_given_time(self) -> None:
        child = self.lead("--kill-after", "never", script=f"({OUTLIVE}; sleep 0.2; echo finished) &")
        self.assertEqual((await child.done, child.out, self.keys()), (0, b"alone\nfinished\n", []))
        child = self.lead("--json", "--kill-after", "100ms", script="(sleep 999; :) &")
        self.assertEqual((await child.done, json.loads(child.out)["exit_code"], self.keys()), (1, 1, []))
        self.assertIn(b"vbcast: the job may be incomplete: ", child.err)

    async def test_step_down_does_not_wait_for_a_finishing_group_and_fails(self) -> None:
        holder = self.lead("--runs-on", "n2", "--kill-after", "never", script=f"({OUTLIVE}; sleep 999; :) &")
        await until(lambda: holder.out or b"releasing" in holder.err)
        standby = self.start("kv", "lock", "job", "--", "true")
        self.assertEqual((await standby.done, await holder.done, holder.out), (0, 1, b"alone\n"))
        self.assertRegex(holder.err, rb"(?s)stepping down from .*the job may be incomplete: ")

    async def test_command_that_cannot_start_releases_the_lock(self) -> None:
        child = self.start("kv", "lead", "--json", "job", "/no/such/program", "--ttl")
        self.assertEqual((await child.done, self.keys()), (127, []))
        self.assertEqual(json.loads(child.out)["command"], ["/no/such/program", "--ttl"])

    async def test_invalid_arguments_are_usage_errors(self) -> None:
        for words, says in (
            (("job", "--"), "Missing argument"),
            (("", "--", "true"), "the name of the lock is empty"),
            (("j" * 600, "true"), "lock name must be 1 to"),
            (("job", "--ttl", "1s", "true"), "--ttl follows the lock name"),
            (("job", "git", "log", "--", "file"), "put -- before the command"),
        ):
            await self.fails(2, "kv", "lead", *words, says=says)

    async def test_signal_ends_a_waiter_and_then_the_holder_with_its_stubborn_child(self) -> None:
        holder = self.lead(
            "--kill-after", "200ms", script="trap 'exit 5' TERM; (trap '' TERM; echo held; sleep 99) & wait"
        )
        await until(lambda: holder.out)
        waiter = self.lead()
        await until(lambda: len(self.keys()) == 2)
        waiter.transport.signalProcess("INT")
        self.assertEqual((await waiter.done, waiter.out, waiter.err, len(self.keys())), (130, b"", b"", 1))
        await self.end(holder)  # which also waits until the child has closed stdout
        self.assertEqual(lease_times(self.node.kv), {})

    async def test_holder_on_an_absent_member_renews_until_its_group_has_ended_and_then_hands_over(self) -> None:
        """Member 2 of the fake node is absent. The command's child ignores SIGTERM."""
        script = "(trap 'echo busy' TERM; echo held; while :; do sleep 0.05 & wait; done) & wait"
        holder = self.lead("--runs-on", "n2", "--ttl", "4s", "--kill-after", "3s", script=script)
        await until(lambda: holder.out)
        (lease,) = lease_times(self.node.kv)
        standby = self.start("kv", "lock", "job", "--", "/bin/sh", "-c", HOLD)
        await until(lambda: b"busy" in holder.out)
        self.node.leases.kept.clear()
        await until(lambda: standby.out and holder.err.count(b"standing aside") == 2)
        self.assertIn(lease, self.node.leases.kept)
        self.assertIn(b"stepping down from lock 'job': member n2 has announced an absence", holder.err)
        await self.end(standby)
        await until(lambda: holder.out == b"held\nbusy\nheld\n")
        holder.transport.signalProcess("KILL")
        await holder.done  # which waits until the watchdog has killed the group
        self.assertNotIn(b"lost", holder.err)

    async def test_step_down_hands_over_only_when_children_of_every_kind_have_ended(self) -> None:
        """The standby's command fails if any process of the program still has the lock on a file."""
        path, program = os.path.abspath(self.mktemp()), f"{sys.executable} -S {spawning_program.__file__} stubborn"
        script = f"[ -e {path} ] && exec sleep 99; exec 9>{path}; flock 9; exec {program}"
        holder = self.lead("--runs-on", "n2", "--kill-after", "500ms", script=script)
        await until(lambda: b"program ready" in holder.out)
        standby = self.start("kv", "lock", "job", "--", "flock", "--nonblock", path, "true")
        self.assertEqual(await standby.done, 0, standby.err)
        holder.transport.signalProcess("TERM")
        await holder.done
        self.assertIn(b"vbcast: sent SIGKILL to the command's processes", holder.err)

    async def test_loss_kills_the_command_revokes_the_lease_and_contends_again(self) -> None:
        child = self.lead("--kill-after", "never", script=HOLD.replace("exit 5", ""))
        await until(lambda: child.out)
        (key,), (lease,) = self.keys(), lease_times(self.node.kv)
        self.node.submit("kv", delete_payload(key))
        await until(lambda: child.out == b"held\nheld\n" and b"lost lock 'job'" in child.err)
        self.assertNotIn(lease, lease_times(self.node.kv))
        child.transport.signalProcess("HUP")
        self.assertEqual((await child.done, self.keys()), (129, []))

    async def test_holder_that_was_suspended_past_its_lease_restarts_its_command(self) -> None:
        child = self.lead()
        await until(lambda: child.out)
        os.kill(child.transport.pid, signal.SIGSTOP)
        self.node.submit("kv", encode_command(RevokeLease(*lease_times(self.node.kv))))
        os.kill(child.transport.pid, signal.SIGCONT)
        await until(lambda: child.out == b"held\nheld\n")
        await self.end(child)

    async def test_unreachable_nodes_are_retried_until_one_responds_or_a_signal_arrives(self) -> None:
        port = free_port()
        nodes = f"http://127.0.0.1:{free_port()},http://127.0.0.1:{port}"
        impatient, child = self.lead("--runs-on", "1", VBCAST_NODE=nodes), self.lead(VBCAST_NODE=nodes)
        await until(lambda: b"; retrying" in impatient.err and b"; retrying" in child.err)
        await self.end(impatient, 143)
        other = HttpApi(self.node, 2, reactor, self.node.service(reactor))
        self.addCleanup(reactor.listenTCP(port, other.site, interface="127.0.0.1").stopListening)
        self.addCleanup(other.close)
        await until(lambda: child.out)
        await self.end(child)
        self.assertEqual(child.err.count(b"cannot reach"), 1)
