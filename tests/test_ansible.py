"""Check ``examples/ansible/`` with Debian's and the newest Ansible, and run its role on three hosts with systemd."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import yaml
from twisted.trial import unittest

from tests import ROOT, child_timeouts, container, debian_package
from tests.released.trees import LAST_RELEASE, extract
from tests.tiers import extended, thorough
from tests.tools import tool
from txvbcast.security.join_token import PREFIX
from txvbcast.wire.messages import LEVEL_MIN

EXAMPLE: Final = ROOT / "examples/ansible"
#: The limit for one run of the playbook, or one build of a package.
RUN_S: Final = 1200
#: A busy machine causes no election with these settings.
CALM: Final = {"heartbeat": {"interval": "300ms", "timeout": "5s"}}


class AnsibleCase(unittest.SynchronousTestCase):
    #: Whether to use the Ansible of ``scripts/get-tools`` instead of the one on the PATH.
    is_newest = False

    def setUp(self) -> None:
        self.program = tool("newest-ansible-playbook") if self.is_newest else shutil.which("ansible-playbook")
        if self.program is None:
            raise unittest.SkipTest("ansible-core is not installed")
        self.folder = Path(self.mktemp()).absolute()
        self.folder.mkdir()

    def playbook(self, *words: object, code: int = 0) -> str:
        """Run ``ansible-playbook``, check its exit code, and return its output."""
        settings = {"ANSIBLE_HOME": str(self.folder), "ANSIBLE_PIPELINING": "1", "ANSIBLE_NOCOLOR": "1"}
        environment = {**os.environ, **settings, "LC_ALL": "C.UTF-8"}
        command = [self.program, *map(str, words)]
        # Ansible refuses a non-blocking stdin, and the test runner's may be one.
        done = child_timeouts.run(command, RUN_S, text=True, env=environment, stdin=subprocess.DEVNULL)
        output: str = done.stdout + done.stderr
        with (self.folder / "ansible.log").open("a") as log:
            log.write(output)
        self.assertEqual(done.returncode, code, output[-6000:])
        return output


@extended
class SyntaxTests(AnsibleCase):
    def test_playbook_and_every_task_file_are_valid_and_use_only_builtin_modules(self) -> None:
        files = sorted(EXAMPLE.glob("roles/txvbcast/tasks/*.yml"))
        play = {"hosts": "txvbcast", "tasks": [{"import_tasks": str(each)} for each in files]}
        every_file = self.folder / "all.yml"  # the check does not follow include_tasks
        every_file.write_text(yaml.safe_dump([play]))
        output = self.playbook("--syntax-check", "-i", EXAMPLE / "inventory.yml", EXAMPLE / "site.yml", every_file)
        self.assertNotIn("WARNING", output)
        collections = {name for each in files for name in re.findall(r"(?m)^ +(\w+\.\w+)\.\w+:", each.read_text())}
        self.assertEqual(collections, {"ansible.builtin"})


@thorough
class GuardTests(AnsibleCase):
    """Runs the task files that protect a restart, with a script in place of ``vbcast``."""

    def run_tasks(self, name: str, script: str, code: int) -> str:
        (command := self.folder / "vbcast").write_text(f"#!/bin/sh\n{script}\n")
        command.chmod(0o755)
        play = {
            "hosts": "all",
            "gather_facts": False,
            "environment": {"PATH": f"{self.folder}:{os.defpath}"},
            "vars": {"ansible_python_interpreter": "/usr/bin/python3", "ansible_remote_tmp": str(self.folder)},
            "tasks": [{"import_role": {"name": str(EXAMPLE / "roles/txvbcast"), "tasks_from": name}}],
        }
        (path := self.folder / "play.yml").write_text(yaml.safe_dump([play]))
        return self.playbook("-i", "host1,", "-c", "local", path, code=code)

    def test_upgrade_needs_the_lowest_feature_level_for_writes(self) -> None:
        self.run_tasks("level", f"echo '{json.dumps({'level': LEVEL_MIN})}'", 0)
        output = self.run_tasks("level", f"echo '{json.dumps({'level': LEVEL_MIN - 1})}'", 2)
        self.assertIn(f"The cluster is at feature level {LEVEL_MIN - 1}", output)

    def test_restart_is_forced_only_in_a_pair_and_not_announced_for_a_single_node(self) -> None:
        called = self.folder / "called"
        for roles, ending in (
            (["member", "learner"], ""),
            (["member", "member", "learner"], "--wait 5m --force"),
            (["member", "member", "witness"], "--wait 5m"),
        ):
            called.write_text("")
            listed = json.dumps({"members": [{"role": role} for role in roles]})
            self.run_tasks("announce", f"""[ $1 = members ] && echo '{listed}' || printf %s "$*" >{called}""", 0)
            self.assertEqual(called.read_text().partition("--expect 5m ")[2], ending)

    def test_version_that_cannot_wait_stops_the_play(self) -> None:
        output = self.run_tasks("wait", """echo "No such command 'wait'." >&2; exit 2""", 2)
        self.assertIn("No such command", output)


class CheckModeCase(AnsibleCase):
    """Runs ``--check`` for hosts that are all this machine, each with a directory in place of ``/etc/txvbcast``."""

    def check(self, code: int, nodes: dict[str, str | None], **variables: object) -> str:
        """:param nodes: each host's configuration, which is empty if it has no node, or None if ssh fails."""
        hosts = {}
        for k, (name, text) in enumerate(nodes.items(), 1):
            (home := self.folder / name).mkdir()
            if text:
                (home / f"node{k}.yaml").write_text(text)
            connection = {} if text is None else {"ansible_connection": "local"}
            hosts[name] = {"txvbcast_address": f"192.0.2.{k}", **connection}
        (self.folder / "txvbcast.deb").touch()
        (ssh := self.folder / "ssh").write_text("#!/bin/sh\nexit 255\n")
        ssh.chmod(0o755)
        variables |= {
            "ansible_ssh_executable": str(ssh),
            "ansible_become": False,
            "ansible_python_interpreter": "/usr/bin/python3",
            "ansible_remote_tmp": str(self.folder),
            "txvbcast_package": str(self.folder / "txvbcast.deb"),
            "txvbcast_find_config": [
                "find",
                f"{self.folder}/{{{{ txvbcast_asked | default(inventory_hostname) }}}}",
                "-type",
                "f",
            ],
        }
        inventory, extra = self.folder / "inventory.json", self.folder / "variables.json"
        inventory.write_text(json.dumps({"txvbcast": {"hosts": hosts}}))
        extra.write_text(json.dumps(variables))
        return self.playbook("--check", "-i", inventory, "-e", f"@{extra}", EXAMPLE / "site.yml", code=code)

    def check_new_cluster(self) -> None:
        output = self.check(0, {"host1": "", "host2": ""})
        self.assertEqual(re.findall(r"(?m)^(host\d) +: ok=\d+ +changed=[1-9]", output), ["host1", "host2"])
        self.assertNotIn("WARNING", output)


@thorough
class DebiansCheckModeTests(CheckModeCase):
    def test_new_cluster_passes(self) -> None:
        self.check_new_cluster()


@thorough
class NewestCheckModeTests(CheckModeCase):
    is_newest = True

    def test_new_cluster_passes(self) -> None:
        self.check_new_cluster()

    def test_no_cluster_is_created_while_hosts_are_retired(self) -> None:
        output = self.check(2, {"host1": ""}, txvbcast_retired=["192.0.2.9"])
        self.assertIn("Keep the old hosts in the inventory", output)

    def test_no_cluster_is_created_while_a_host_is_unreachable(self) -> None:
        self.assertIn("[host1 -> host2]: UNREACHABLE", self.check(4, {"host1": "", "host2": None}))

    def test_hosts_in_different_generations_are_refused(self) -> None:
        output = self.check(2, {"host1": "cluster: {id: a}", "host2": "cluster: {id: a, generation: 7}"})
        self.assertIn("host1 is in cluster a, generation 0; host2 is in cluster a, generation 7.", output)
        self.assertIn("vbcast reset --yes", output)
        self.assertIn("move /etc/txvbcast/certs away", output)  # a join refuses the CA that a reset keeps

    def test_new_node_on_a_loopback_address_is_refused_among_several_hosts(self) -> None:
        output = self.check(2, {"host1": "", "host2": ""}, txvbcast_listen="localhost")
        self.assertIn("localhost resolves to the loopback address", output)
        self.assertNotIn("Compare the package", output)


class HostsCase(AnsibleCase):
    """Hosts with systemd, and the packages of the last release and of this tree."""

    host_count = 3

    def setUp(self) -> None:
        super().setUp()
        if missing := debian_package.lack():
            raise unittest.SkipTest(missing)
        extract(self.folder / "released", LAST_RELEASE)
        self.old = debian_package.build(self.folder / "old", self.folder / "released")
        self.new = debian_package.build(self.folder / "new")
        self.variables: dict[str, Any] = {"txvbcast_package": str(self.old), "txvbcast_settings": CALM}
        self.addresses = {f"host{k}": f"192.0.2.{k}" for k in range(1, self.host_count + 1)}
        self.hosts = {name: self.boot(name) for name in self.addresses}
        for name, host in self.hosts.items():
            host.plug_into(self.hosts["host1"], self.addresses[name])

    def boot(self, name: str) -> container.Container:
        """Start a host, and write the program with which Ansible enters it instead of ssh."""
        host = container.Container(self.folder / f"{name}.log")
        self.addCleanup(host.end)
        host.wait_for_boot()
        host.run("rm -rf /var/lib/apt/lists/*")  # apt would spend seconds on reading them
        ssh = self.folder / f"{name}.ssh"
        ssh.write_text(f'#!/bin/bash\nexec {shlex.join(host.command("")[:-1])} "${{@: -1}}"\n')
        ssh.chmod(0o755)
        return host

    def play(self, *words: str, code: int = 0) -> str:
        """Run the example, check that it prints no token even at its most verbose, and return its output."""
        hosts = {
            name: {"ansible_host": address, "ansible_ssh_executable": str(self.folder / f"{name}.ssh")}
            for name, address in self.addresses.items()
        }
        connection = {
            "ansible_user": "root",
            "ansible_python_interpreter": "/usr/bin/python3",
            "ansible_ssh_transfer_method": "piped",
        }
        inventory = self.folder / "inventory.json"
        inventory.write_text(json.dumps({"txvbcast": {"hosts": hosts, "vars": connection | self.variables}}))
        output = self.playbook("-vvv", "--diff", "-i", inventory, EXAMPLE / "site.yml", *words, code=code)
        self.assertNotIn(PREFIX, output)
        return output

    def changed(self, *words: str) -> list[str]:
        """Run the example, and return the hosts on which it reports changes."""
        return re.findall(r"(?m)^(host\d) +: ok=\d+ +changed=[1-9]", self.play(*words))

    def statuses(self) -> list[dict[str, Any]]:
        return [json.loads(host.run("vbcast status --json")) for host in self.hosts.values()]

    def incarnations(self) -> list[int]:
        return [each["incarnation"] for each in self.statuses()]

    def members(self) -> dict[int, str]:
        rows = self.statuses()[0]["members"]
        self.assertEqual({(each["standing"], each["voter"]) for each in rows}, {("normal", True)})
        return {each["node_id"]: each["peer"].removesuffix(":8410") for each in rows}


@thorough
class LifeCycleTests(HostsCase):
    def admin_certificate(self) -> str:
        """Copy the administrator's credentials from the first host, and return the path of the certificate."""
        for name in ("ca.pem", "admin.pem", "admin-key.pem"):
            (self.folder / name).touch(0o600)
            (self.folder / name).write_bytes(self.hosts["host1"].read(f"/etc/txvbcast/certs/{name}"))
        return str(self.folder / "admin.pem")

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Put keys throughout the block, and check that no put fails and no key is lost."""
        first = self.hosts["host1"]
        endpoints = [f"{address}:8411" for address in self.addresses.values()]
        command = first.in_network(sys.executable, "-m", "tests.steady_writer", self.admin_certificate())
        pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        writer = subprocess.Popen([*command, *endpoints], cwd=ROOT, text=True, **pipes)
        self.addCleanup(writer.wait)
        self.addCleanup(writer.kill)
        assert writer.stdout is not None
        self.assertEqual(writer.stdout.readline(), "writing\n")
        yield
        output, _ = writer.communicate(timeout=container.TIMEOUT_S)
        self.assertEqual(writer.returncode, 0, output)
        with (self.folder / "puts.log").open("a") as log:
            log.write(output)

    def test_role_creates_upgrades_configures_and_repairs_a_cluster_without_a_failed_write(self) -> None:
        self.check_creation()
        for check in (self.check_upgrade, self.check_failed_installation, self.check_replacements, self.check_settings):
            with self.writing():
                check()
        self.assertEqual(self.changed(), [])
        self.check_platform_on_request()

    def adapters(self, name: str) -> list[str]:
        """Return the configured adapters of a host's node."""
        text = self.hosts[name].run("cat /etc/txvbcast/node*.yaml")
        return [each["plugin"] for each in yaml.safe_load(text).get("adapters", [])]

    def check_creation(self) -> None:
        self.assertEqual(self.changed("--check"), list(self.hosts))
        for host in self.hosts.values():
            host.run("test ! -e /usr/bin/vbcast -a ! -e /var/cache/txvbcast")
        self.assertEqual(self.changed(), list(self.hosts))
        self.check_wait_against_the_last_release()
        self.assertEqual(self.members(), {1: "192.0.2.1", 2: "192.0.2.2", 3: "192.0.2.3"})
        self.assertEqual([self.adapters(name) for name in self.hosts], [["logind"]] * 3)

    def check_wait_against_the_last_release(self) -> None:
        words = ("--cert", self.admin_certificate(), "--node", self.addresses["host2"], "wait", "--all")
        command = self.hosts["host2"].in_network(sys.executable, "-m", "txvbcast.cli.main", *words)
        done = child_timeouts.run(command, RUN_S, text=True, cwd=ROOT)
        self.assertEqual(done.returncode, 0, done.stderr)

    def check_upgrade(self) -> None:
        before = self.incarnations()
        self.variables["txvbcast_package"] = str(self.new)
        self.assertEqual(self.changed(), list(self.hosts))
        self.assertEqual(self.incarnations(), [each + 1 for each in before])
        for host in self.hosts.values():
            host.run("vbcast wait --timeout 1m")

    def check_failed_installation(self) -> None:
        """The role waits for dpkg's lock without an absence, and ends the absence of an installation that fails."""
        host = self.hosts["host1"]
        absences = "vbcast inactive history --json"
        before = host.run(absences)
        lock = "import fcntl, signal; fcntl.lockf(f := open('/var/lib/dpkg/lock-frontend', 'w'), fcntl.LOCK_EX)"
        host.run(f'systemd-run --unit locker python3 -c "{lock}; signal.pause()"')
        host.wait("! apt-get check")
        host.run("mv /var/cache/txvbcast/installed.deb /root")
        self.assertIn("Waiting for cache lock", self.play("-e", "txvbcast_timeout=2s", code=2))
        self.assertEqual(host.run(absences), before)
        host.run("""systemctl stop locker; echo 'DPkg::Pre-Invoke {"false";};' >/etc/apt/apt.conf.d/fail""")
        self.assertIn("Pre-Invoke", self.play(code=2))
        self.assertNotEqual(host.run(absences), before)
        host.run("vbcast wait --all --timeout 1m")
        host.run("rm /etc/apt/apt.conf.d/fail; mv /root/installed.deb /var/cache/txvbcast")

    def check_platform_on_request(self) -> None:
        """The adapter has outlasted the changes of settings. Once it is undone, only a request brings it back."""
        self.hosts["host1"].run("vbcast platform setup --undo")
        self.assertEqual((self.changed("--limit", "host1"), self.adapters("host1")), ([], []))
        self.variables["txvbcast_setup_platform"] = "all"
        self.assertEqual((self.changed("--check", "--limit", "host1"), self.adapters("host1")), (["host1"], []))
        self.assertEqual((self.changed("--limit", "host1"), self.adapters("host1")), (["host1"], ["logind"]))
        self.variables["txvbcast_settings"]["adapters"] = []
        self.assertEqual((self.changed("--limit", "host1"), self.adapters("host1")), (["host1"], []))
        self.variables["txvbcast_retired"] = ["host3"]
        self.addresses["host5"] = "192.0.2.5"  # its ssh program fails as ssh does for an unreachable host
        (self.folder / "host5.ssh").write_text("#!/bin/sh\nexit 255\n")
        (self.folder / "host5.ssh").chmod(0o755)
        output = self.play("--limit", "host1")
        self.assertRegex(output, r"(?m)^host1 +: ok=\d+ +changed=0")
        self.assertIn("WARNING: no member has the address host3.", output)
        self.assertIn("WARNING: host5 is unreachable", output)

    def check_replacements(self) -> None:
        """One host is reinstalled, and another is replaced by one with a new address."""
        self.hosts["host2"].run("dpkg --purge txvbcast")
        self.assertEqual(self.changed(), ["host2"])
        self.assertEqual(self.members(), {1: "192.0.2.1", 3: "192.0.2.3", 4: "192.0.2.2"})
        self.hosts.pop("host3").run("systemctl stop txvbcast@node3")
        self.variables["txvbcast_retired"] = [self.addresses.pop("host3")]
        self.hosts["host4"], self.addresses["host4"] = self.boot("host4"), "192.0.2.4"
        self.hosts["host4"].plug_into(self.hosts["host1"], "192.0.2.4")
        self.assertEqual(self.changed(), ["host4"])
        self.assertEqual(self.members(), {1: "192.0.2.1", 4: "192.0.2.2", 5: "192.0.2.4"})

    def check_settings(self) -> None:
        """An invalid setting is never written. Of the others, only one that needs it causes a restart."""
        before, text = self.incarnations(), self.hosts["host1"].read("/etc/txvbcast/node1.yaml")
        self.variables["txvbcast_settings"] = {**CALM, "kv": {"quota": "plenty"}}
        self.assertIn("kv.quota", self.play(code=2))
        self.variables["txvbcast_settings"] = {**CALM, "kv": {"quota": "1GiB"}}
        self.assertEqual(self.changed("--check"), list(self.hosts))
        self.assertEqual(self.hosts["host1"].read("/etc/txvbcast/node1.yaml"), text)
        self.play()
        self.assertEqual({each["kv_stores"][0]["quota_bytes"] for each in self.statuses()}, {1 << 30})
        self.assertEqual(self.incarnations(), before)
        self.variables["txvbcast_settings"]["snapshot_every"] = "32MiB"
        self.play()
        self.assertEqual(self.incarnations(), [each + 1 for each in before])
        self.assertEqual([self.adapters(name) for name in self.hosts], [["logind"]] * 3)


@thorough
class PairTests(HostsCase):
    host_count = 2

    def check_upgrade_and_rollback_of_one_host(self) -> None:
        """Each installation restarts the node, and leaves no file of the other package."""
        host = self.hosts["host2"]
        files = "find /usr/lib/txvbcast | sort"
        before = host.run(files)
        for package in (self.new, self.old):
            incarnation = self.incarnations()[1]
            host.copy_in(package, "/tmp/a.deb")
            self.assertNotRegex(
                host.run("apt-get install --yes --allow-downgrades /tmp/a.deb"), "warning(?!: downgrading)"
            )
            host.run("vbcast wait --all --timeout 2m")
            self.assertEqual(self.incarnations()[1], incarnation + 1)
            self.assertIn("value", host.run("vbcast kv get kept"))
        self.assertEqual(host.run(files), before)

    def test_role_upgrades_and_restarts_a_pair_that_needs_both_votes(self) -> None:
        self.play()
        self.hosts["host1"].run("vbcast kv put kept value")
        self.check_upgrade_and_rollback_of_one_host()
        before = self.incarnations()
        self.variables["txvbcast_package"] = str(self.new)
        self.play()
        self.variables["txvbcast_settings"] = {**CALM, "snapshot_every": "32MiB"}
        self.play()
        self.assertEqual(self.incarnations(), [each + 2 for each in before])
        self.assertEqual(self.members(), {1: "192.0.2.1", 2: "192.0.2.2"})
        self.assertIn("value", self.hosts["host2"].run("vbcast kv get kept"))


class NewestLifeCycleTests(LifeCycleTests):
    is_newest = True
