// Write and watch with npm's etcd3. The arguments and the output are those of client.py.

const { readFileSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const { Etcd3 } = require("etcd3");

const [kind, endpoints, ca, cert, key] = process.argv.slice(2);
const report = (fields) => console.log(JSON.stringify(fields));

const balancing = {
  hosts: `ipv4:${endpoints}`,
  grpcOptions: { "grpc.service_config": '{"loadBalancingConfig": [{"round_robin": {}}]}' },
};
const client = new Etcd3({
  ...(kind === "npm-round_robin" ? balancing : { hosts: endpoints.split(",") }),
  credentials: { rootCertificate: readFileSync(ca), certChain: readFileSync(cert), privateKey: readFileSync(key) },
});

async function main() {
  const watcher = await client.watch().key("tick").create();
  watcher.on("put", (kv) => report({ event: Number(kv.value.toString()) }));
  watcher.on("disconnected", (error) => report({ resumed: String(error) }));
  watcher.on("error", (error) => report({ error: String(error) }));
  for (;;) {
    try {
      report({ put: Number((await client.put(kind).value("v")).header.member_id) });
    } catch (error) {
      report({ error: String(error) });
    }
    await sleep(100);
  }
}

main();
