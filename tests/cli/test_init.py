"""Tests of ``vbcast init``."""

import datetime
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import attrs
import yaml
from click.testing import CliRunner, Result
from twisted.trial import unittest

from tests.tiers import extended, thorough
from txvbcast.admin_client.http_client import ApiResponse
from txvbcast.cli.hosts.init import init
from txvbcast.config import Address, Config, KvConfig
from txvbcast.config.file import load
from txvbcast.config.shared import stated_defaults
from txvbcast.deploy.init_files import (
    DEFAULT_PORT,
    NODES_MAX,
    ClusterSpec,
    NodeSpec,
    write_cluster,
    write_nodes,
)
from txvbcast.deploy.init_join import _data_of_others
from txvbcast.deploy.join_settings import joined_cluster, limits_in_effect
from txvbcast.deploy.unit import package_unit
from txvbcast.errors import ConfigError
from txvbcast.kv.manager import KeyValueManager
from txvbcast.security.ca import hosts_of
from txvbcast.security.cert_dir import CertDirectory
from txvbcast.security.credentials import CredentialFiles
from txvbcast.security.credentials import load as read
from txvbcast.security.identity import NodeIdentity
from txvbcast.wire.kv_limits import StoreLimits
from txvbcast.wire.messages import LEVEL


class WriteTests(unittest.TestCase):
    """Tests of the files that ``write_cluster`` writes, and the arguments that it rejects."""

    def setUp(self) -> None:
        self.directory = Path(self.mktemp()) / "my cluster"

    def write(
        self,
        nodes: int = 3,
        hosts: tuple[str, ...] = ("127.0.0.1",),
        base_port: int = DEFAULT_PORT,
        name: str = "rack",
        insecure: bool = True,
    ) -> list[Config]:
        return [load(path) for path in write_cluster(self.directory, nodes, hosts, base_port, name, insecure)]

    def test_each_node_gets_a_configuration_ports_and_a_data_directory(self) -> None:
        configs = self.write()
        names = sorted(path.name for path in self.directory.iterdir())
        self.assertEqual(names, ["node1", "node1.yaml", "node2", "node2.yaml", "node3", "node3.yaml"])
        for number, config in enumerate(configs, 1):
            port = 8400 + 10 * number
            self.assertEqual((config.node_id, config.node_name), (number, f"node{number}"))
            self.assertEqual(config.listen.peer, Address("127.0.0.1", port))
            self.assertEqual(config.listen.client, Address("127.0.0.1", port + 1))
            self.assertEqual(config.listen.http, Address("127.0.0.1", port + 2))
            self.assertEqual(config.data_dir, self.directory.absolute() / f"node{number}")
            self.assertTrue(config.data_dir.is_dir())
            self.assertEqual(config.members, configs[0].members)
            self.assertEqual((config.cluster_name, config.cluster_id), ("rack", configs[0].cluster_id))
        self.assertEqual([member.peer.port for member in configs[0].members], [8410, 8420, 8430])

    def test_data_option_must_be_absolute_and_creates_no_directory(self) -> None:
        data = Path("/var/lib/some where")
        (path,) = write_cluster(self.directory, 1, ["127.0.0.1"], DEFAULT_PORT, "rack", True, systemd=True, data=data)
        self.assertEqual(load(path).data_dir, data / "node1")
        self.assertEqual({each.name for each in self.directory.iterdir()}, {"node1.yaml", "vbcast-node1.service"})
        unit = (self.directory / "vbcast-node1.service").read_text()
        self.assertIn("\n#   mkdir -p '/var/lib/some where/node1'\n", unit)
        with self.assertRaisesRegex(ConfigError, "must be an absolute path, such as /var/lib/txvbcast, got data"):
            write_cluster(self.directory / "b", 1, ["127.0.0.1"], DEFAULT_PORT, "rack", True, data=Path("data"))

    def test_every_file_names_its_permit_for_a_rollback_and_only_new_data_directories_have_one(self) -> None:
        node = NodeSpec(1, "127.0.0.1", DEFAULT_PORT)
        for number, (is_new, data) in enumerate([(True, None), (True, Path("/data")), (False, None)]):
            cluster = ClusterSpec("rack", "6f1e", [node.member], "plain", is_new)
            (path,) = write_nodes(self.directory / str(number), [node], cluster, data=data)
            permit = path.parent.absolute() / yaml.safe_load(path.read_text())["cluster"]["bootstrap_permit"]
            self.assertEqual(permit, load(path).data_dir / "bootstrap-permit")
            self.assertEqual(permit.exists(), is_new and data is None)

    def test_non_ascii_name_is_written_unescaped(self) -> None:
        self.assertEqual(self.write(1, name="Büro \U0001f4c8")[0].cluster_name, "Büro \U0001f4c8")
        self.assertIn('  name: "Büro \U0001f4c8"\n', (self.directory / "node1.yaml").read_text())

    def test_each_cluster_has_its_own_id(self) -> None:
        one = self.write()[0]
        self.directory = Path(self.mktemp())
        self.assertNotEqual(one.cluster_id, self.write()[0].cluster_id)

    def test_each_node_can_have_its_own_host(self) -> None:
        configs = self.write(2, ("Alpha.example.org", "[::1]"), base_port=100)
        self.assertEqual(configs[1].listen.http, Address("::1", 122))
        self.assertEqual(
            [member.peer for member in configs[0].members], [Address("Alpha.example.org", 110), Address("::1", 120)]
        )

    def test_name_with_yaml_syntax_is_quoted(self) -> None:
        self.assertEqual(self.write(1, name='a: "b" # é {x}')[0].cluster_name, 'a: "b" # é {x}')

    @thorough
    def test_maximum_number_of_nodes_is_accepted(self) -> None:
        self.assertEqual(len(write_cluster(self.directory, NODES_MAX, ["127.0.0.1"], 1, "rack", True)), NODES_MAX)

    def test_the_comments_show_the_defaults(self) -> None:
        config = self.write()[0]
        path = self.directory / "node1.yaml"
        keys = re.sub(r"(?m)^ *# [^ ].*\n", "", path.read_text())
        text, shown = re.subn(r"(?m)^( *)#", r"\1", keys)
        self.assertGreater(shown, 20)
        path.write_text(text)
        self.assertEqual(load(path), config)

    def test_uncommenting_any_one_default_changes_nothing(self) -> None:
        config = self.write()[0]
        path = self.directory / "node1.yaml"
        text = re.sub(r"(?m)^ *# [^ ].*\n", "", path.read_text())
        defaults = list(re.finditer(r"(?m)^ *# *(- .*\n(#    .*\n)*|\w+: .*\n)", text))
        self.assertGreater(len(defaults), 20)
        for default in defaults:
            before, own = text[: default.start()], re.sub(r"(?m)^( *)#", r"\1", default[0])
            if default[0].startswith("# "):  # its section is commented out too
                before = re.sub(r"#(\w+:\n(# .*\n)*)\Z", r"\1", before)
            path.write_text(before + own + text[default.end() :])
            loaded = load(path)
            self.assertEqual((loaded, stated_defaults(loaded)), (config, stated_defaults(config)), own)

    def test_same_ports_gives_every_host_the_ports_of_node_1(self) -> None:
        arguments = (DEFAULT_PORT, "rack", True)
        error = self.assertRaises(ConfigError, write_cluster, self.directory, 2, ["a"], *arguments, same_ports=True)
        self.assertIn("needs a different --host for each", str(error))
        config = load(write_cluster(self.directory, 2, ["a", "b"], *arguments, same_ports=True)[1])
        self.assertEqual([str(member.peer) for member in config.members], ["a:8410", "b:8410"])
        self.assertEqual(config.listen.http, Address("b", 8412))

    def test_joining_node_follows_the_data_folder_of_the_others(self) -> None:
        self.assertIsNone(_data_of_others(self.directory))
        for name, data in (("inside", None), ("outside", Path("/var/lib/txvbcast"))):
            write_cluster(self.directory / name, 1, ["a"], DEFAULT_PORT, "rack", True, data=data)
            self.assertEqual(_data_of_others(self.directory / name), data)

    def test_new_cluster_has_a_quota_of_2_gib(self) -> None:
        self.assertEqual({config.kv for config in self.write()}, {KvConfig(quota_bytes=2 << 30)})

    def test_joining_node_copies_the_limits_of_the_cluster(self) -> None:
        for number, limits in enumerate((KvConfig(), KvConfig(8 << 30, 5, 1000), KvConfig(history_changes=5)), 1):
            kv = KeyValueManager()
            kv.on_level(LEVEL, 1)
            kv.store.set_limits(StoreLimits(*attrs.astuple(limits)))
            document = b'{"cluster": "rack", "cluster_id": "6f1e", "generation": 0, "members": []}'
            listed = ApiResponse("", {}, document, changes=False)
            node = NodeSpec(number, "127.0.0.1", DEFAULT_PORT, False)
            cluster = joined_cluster(listed, node, "plain", limits_in_effect({"kv_stores": [kv.to_json()]}))
            (path,) = write_nodes(self.directory, [node], cluster, False, None)
            self.assertEqual(load(path).kv, limits)

    def refused(self, message: str, **given: object) -> None:
        error = self.assertRaises(ConfigError, self.write, **given)
        self.assertIn(message, str(error))

    def test_node_count_out_of_range_is_rejected(self) -> None:
        self.refused("the number of nodes must be from 1 to 1000, got 0", nodes=0)
        self.refused("the number of nodes must be from 1 to 1000, got 1001", nodes=1001)

    def test_wrong_number_of_hosts_is_rejected(self) -> None:
        self.refused("got 2 hosts for 3 nodes: specify --host once for all nodes, or once per node", hosts=("a", "b"))
        self.refused("got 0 hosts for 3 nodes: specify --host once for all nodes, or once per node", hosts=())

    def test_wildcard_or_malformed_host_is_rejected(self) -> None:
        self.refused("the host '0.0.0.0' cannot be used: peers cannot connect to it", hosts=("0.0.0.0",))
        self.refused("the host '[::]' cannot be used: peers cannot connect to it", hosts=("[::]",))
        self.refused("the host 'a b' cannot be used: 'a b' is not a valid host name", hosts=("a b",))
        self.refused("the host 'a:1' cannot be used: 'a:1' is not a valid IP address", hosts=("a:1",))
        self.refused("the host '' cannot be used: the host is missing", hosts=("",))
        self.refused("the host '*' cannot be used: peers cannot connect to it", hosts=("*",))
        self.refused("give each --host a single name or address, without a port", hosts=("a,b,c",))

    def test_unexpanded_tilde_is_rejected(self) -> None:
        """A tilde reaches the command if it is quoted, or if no shell is involved."""
        self.directory = Path("~/cluster")
        self.refused("~/cluster: ~ is not expanded here; specify the full path")
        self.assertFalse(Path("~").exists())

    def test_ports_out_of_range_are_rejected(self) -> None:
        self.refused("3 nodes need the ports 65513 to 65536", base_port=65503)
        self.refused("3 nodes need the ports 0 to 23", base_port=-10)

    def test_empty_name_is_rejected(self) -> None:
        self.refused("invalid cluster name: expected 1 to 64 printable characters", name="")

    def test_nothing_is_overwritten(self) -> None:
        self.write()
        before = (self.directory / "node1.yaml").read_text()
        self.refused("node2.yaml, ")
        self.assertEqual((self.directory / "node1.yaml").read_text(), before)
        self.assertFalse((self.directory / "node4.yaml").exists())

    def test_dangling_symlink_counts_as_an_existing_file(self) -> None:
        self.directory.mkdir(parents=True)
        (self.directory / "node2.yaml").symlink_to("nowhere")
        self.refused(f"{self.directory}/node2.yaml: already exists; choose another directory")

    def test_volume_is_accepted_only_if_it_is_unused(self) -> None:
        volume = self.directory / "node1"
        self.patch(os.path, "ismount", lambda path: Path(path).name == volume.name)  # mounting needs root
        (volume / "lost+found").mkdir(parents=True)
        (volume / "log.sqlite").touch()
        self.refused(f"{volume}: already exists; choose another directory")
        (volume / "log.sqlite").unlink()
        self.assertEqual(self.write()[0].data_dir, volume.absolute())

    def test_directory_that_is_a_file_is_rejected(self) -> None:
        self.directory.parent.mkdir()
        self.directory.write_text("")
        self.refused(f"{self.directory}: cannot be written: File exists")


class TlsOnlyTests(unittest.TestCase):
    """Tests of a cluster that is written with certificates."""

    def setUp(self) -> None:
        self.directory = Path(self.mktemp())

    def write(self, systemd: bool = False) -> list[Config]:
        hosts = ["alpha", "192.0.2.2"]
        return [load(path) for path in write_cluster(self.directory, 2, hosts, DEFAULT_PORT, "rack", False, systemd)]

    def test_each_node_gets_a_certificate_for_its_host_and_keys_are_private(self) -> None:
        now = datetime.datetime.now(datetime.UTC)
        for number, (config, host) in enumerate(zip(self.write(), ("alpha", "192.0.2.2"), strict=True), 1):
            assert config.security is not None
            files = CredentialFiles(config.security.ca, config.security.cert, config.security.key)
            self.assertEqual(files, CertDirectory(self.directory.absolute() / "certs").files(f"node{number}"))
            self.assertIn(host, hosts_of(read(files, now, NodeIdentity(config.cluster_id, number)).chain[0]))
            self.assertFalse(config.insecure)
        self.assertEqual(CertDirectory(self.directory / "certs").names(), ["admin", "node1", "node2"])
        keys = {path.name: path.stat().st_mode & 0o777 for path in (self.directory / "certs").glob("*-key.pem")}
        self.assertEqual(keys, dict.fromkeys(("ca-key.pem", "admin-key.pem", "node1-key.pem", "node2-key.pem"), 0o600))

    def test_unit_gives_the_service_user_only_its_own_key(self) -> None:
        self.write(systemd=True)
        folder = self.directory.absolute()
        unit = (self.directory / "vbcast-node1.service").read_text()
        self.assertIn(f"\n#   chown -R vbcast: {folder}/node1 {folder}/certs/node1-key.pem\n", unit)

    def test_nothing_is_overwritten(self) -> None:
        (self.directory / "certs").mkdir(parents=True)
        self.assertIn("certs: already exists", str(self.assertRaises(ConfigError, self.write)))
        self.assertEqual([path.name for path in self.directory.iterdir()], ["certs"])


class SystemdTests(unittest.TestCase):
    """Tests of the generated systemd units."""

    def write(self, folder: str) -> Path:
        directory = Path(self.mktemp()).absolute() / folder
        write_cluster(directory, 2, ["127.0.0.1"], DEFAULT_PORT, "rack", insecure=True, systemd=True)
        return directory

    def test_each_node_gets_a_unit(self) -> None:
        directory = self.write("cluster")
        units = {path.name: path.read_text() for path in directory.glob("*.service")}
        self.assertEqual(sorted(units), ["vbcast-node1.service", "vbcast-node2.service"])
        for number in (1, 2):
            text = units[f"vbcast-node{number}.service"]
            for line in (
                "Type=notify",
                "User=vbcast",
                "Restart=on-failure",
                "RestartPreventExitStatus=78",
                "After=network-online.target",
            ):
                self.assertIn(f"\n{line}\n", text)
            self.assertRegex(text, rf'\nExecStart="?/.+/twistd"? -n vbcast --config {directory}/node{number}\.yaml\n')

    @extended
    def test_package_unit_takes_the_configuration_name_from_its_instance(self) -> None:
        text = package_unit(Path(sys.executable).with_name("twistd"), Path("/etc/txvbcast"), "txvbcast")
        self.assertIn("/twistd -n vbcast --config /etc/txvbcast/%i.yaml\n", text)
        self.assertIn("\nUser=txvbcast\n", text)
        if shutil.which("systemd-analyze") is None:
            raise unittest.SkipTest("systemd-analyze is not installed")
        unit = Path(self.mktemp()).absolute() / "txvbcast@.service"
        unit.parent.mkdir()
        unit.write_text(text)
        verified = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, timeout=60)
        self.assertEqual((verified.returncode, verified.stdout + verified.stderr), (0, ""))

    def test_specifiers_variables_and_quotes_in_paths_are_escaped(self) -> None:
        directory = self.write('1%n $HOME "x" \\y')
        text = (directory / "vbcast-node1.service").read_text()
        self.assertIn('/1%%n $$HOME \\"x\\" \\\\y/node1.yaml"\n', text)

    @extended
    def test_systemd_analyze_accepts_the_unit(self) -> None:
        if shutil.which("systemd-analyze") is None:
            raise unittest.SkipTest("systemd-analyze is not installed")
        for folder in ("cluster", "1%n $HOME"):
            unit = self.write(folder) / "vbcast-node1.service"
            verified = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, timeout=60)
            self.assertEqual((verified.returncode, verified.stdout + verified.stderr), (0, ""))
            unit.write_text(unit.read_text().replace("Type=notify", "Typ=notify"))
            verified = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, timeout=60)
            self.assertIn("Typ", verified.stderr)  # proves that the check detects errors

    def test_nothing_is_overwritten(self) -> None:
        directory = self.write("cluster")
        for path in (*directory.glob("*.yaml"), *directory.glob("node?")):
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        error = self.assertRaises(ConfigError, self.write_again, directory)
        self.assertIn("vbcast-node1.service", str(error))
        self.assertFalse((directory / "node1.yaml").exists())

    def write_again(self, directory: Path) -> None:
        write_cluster(directory, 2, ["127.0.0.1"], DEFAULT_PORT, "rack", insecure=True, systemd=True)


class CommandTests(unittest.TestCase):
    """Tests of the command's options and output."""

    def setUp(self) -> None:
        self.directory = Path(self.mktemp()) / "my cluster"

    def run_init(self, *words: str) -> Result:
        return CliRunner().invoke(init, [str(self.directory), *words], prog_name="vbcast init")

    def test_output_shows_the_start_commands(self) -> None:
        result = self.run_init("--nodes", "2", "--insecure")
        self.assertEqual(result.exit_code, 0, result.output)
        self.assertIn(f"  twistd vbcast --config '{self.directory}/node2.yaml'\n", result.stdout)
        self.assertEqual(load(self.directory / "node2.yaml").cluster_name, "vbcast")

    def test_only_a_pair_is_told_its_choices(self) -> None:
        for nodes in ("1", "2", "3"):
            self.directory = self.directory.with_name(nodes)
            output = self.run_init("--nodes", nodes, "--insecure").stdout
            self.assertEqual(["--witness" in output, "planned_floor: 1" in output], [nodes == "2"] * 2)

    def test_json_lists_the_written_files(self) -> None:
        result = self.run_init("--nodes", "2", "--insecure", "--json")
        self.assertEqual(
            json.loads(result.stdout), {"files": [f"{self.directory}/node1.yaml", f"{self.directory}/node2.yaml"]}
        )

    def test_host_base_port_and_name_options_are_applied(self) -> None:
        self.run_init("--nodes", "2", "--insecure", "--host", "a", "--host", "b", "--base-port", "9000", "--name", "n")
        config = load(self.directory / "node2.yaml")
        self.assertEqual((config.listen.http, config.cluster_name), (Address("b", 9022), "n"))

    def test_tls_output_explains_which_files_to_copy_and_keep_secret(self) -> None:
        result = self.run_init("--nodes", "2", "--host", "a", "--host", "b")
        self.assertEqual(result.exit_code, 0, result.output)
        certs = f"'{self.directory}/certs'"
        for message in (
            f"  twistd vbcast --config '{self.directory}/node2.yaml'\n",
            "nodeK.yaml, nodeK/, certs/ca.pem, certs/nodeK.pem and certs/nodeK-key.pem there.\n",
            f"  vbcast --node a:8412 --cert {certs}/admin.pem status\n",
            f"Keep {certs}/ca-key.pem secret: ",
        ):
            self.assertIn(message, result.stdout)

    def test_data_option_omits_the_data_directory_from_the_files_to_copy(self) -> None:
        result = self.run_init("--nodes", "2", "--data", "/var/lib/txvbcast")
        self.assertIn("copy nodeK.yaml, certs/ca.pem", result.stdout)

    def test_data_option_gives_the_command_that_creates_one_permit(self) -> None:
        result = self.run_init("--nodes", "2", "--insecure", "--data", "/var/lib/some where")
        self.assertIn("\n  touch '/var/lib/some where/node1/bootstrap-permit'\n", result.stdout)
        self.assertEqual(result.stdout.count("touch"), 1)

    def test_data_option_names_the_permit_in_json(self) -> None:
        result = self.run_init("--nodes", "1", "--insecure", "--data", "/data", "--json")
        self.assertEqual(json.loads(result.stdout)["awaited_permit"], "/data/node1/bootstrap-permit")

    def test_files_with_their_permits_need_no_further_step(self) -> None:
        self.assertNotIn("permit", self.run_init("--nodes", "1", "--insecure").stdout.replace(str(self.directory), ""))

    def test_existing_cluster_is_a_usage_error(self) -> None:
        self.run_init("--nodes", "1", "--insecure")
        result = self.run_init("--nodes", "1", "--insecure")
        self.assertEqual((result.exit_code, result.stdout), (2, ""))
        self.assertIn("Error: ", result.stderr)
        self.assertIn("node1.yaml, ", result.stderr)

    def test_missing_or_malformed_options_exit_with_2(self) -> None:
        for words in (
            ("--insecure",),
            ("--insecure", "--nodes", "x"),
            ("--insecure", "--nodes", "1", "--base-port", "x"),
        ):
            self.assertEqual(self.run_init(*words).exit_code, 2, words)
