// Write and watch with npm's etcd3. The arguments and the output are those of client.py.

const { readFileSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const { Etcd3 } = require("etcd3");

const [kind, prefix, endpoints, ca, cert, key] = process.argv.slice(2);
const report = (fields) => console.log(JSON.stringify(fields));

const isBalancing = kind === "npm-round_robin";
const client = new Etcd3({
  hosts: isBalancing ? `ipv4:${endpoints}` : endpoints.split(","),
  grpcOptions: {
    ...(isBalancing && { "grpc.service_config": '{"loadBalancingConfig": [{"round_robin": {}}]}' }),
    // grpc-js would send the IP address as the TLS server name, which Node.js refuses.
    ...(ca && { "grpc.ssl_target_name_override": "localhost" }),
  },
  credentials: ca && {
    rootCertificate: readFileSync(ca),
    certChain: readFileSync(cert),
    privateKey: readFileSync(key),
  },
});

async function main() {
  const watcher = await (prefix ? client.watch().prefix(prefix) : client.watch().key("tick")).create();
  if (prefix) {
    watcher.on("put", (kv) => report({ change: ["PUT", String(kv.key), String(kv.value)] }));
    watcher.on("delete", (kv) => report({ change: ["DELETE", String(kv.key), String(kv.value)] }));
  } else {
    watcher.on("put", (kv) => report({ event: Number(kv.value.toString()) }));
  }
  watcher.on("disconnected", (error) => report({ resumed: String(error) }));
  watcher.on("error", (error) => report({ error: String(error) }));
  while (!prefix) {
    try {
      report({ put: Number((await client.put(kind).value("v")).header.member_id) });
    } catch (error) {
      report({ error: String(error) });
    }
    await sleep(100);
  }
}

main();
