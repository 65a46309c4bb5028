cluster:
  name: "rack 7"
  id: 6f1e
node:
  id: 2
  name: second
  vms: [web, db]
listen:
  peer: "[::1]:8420"
  client: 0.0.0.0:8421
  http: localhost:8422
members:
  - id: 1
    name: first
    peer: first.example.org:8410
  - id: 2
    name: second
    peer: "[2001:db8::2]:8420"
data_dir: /var/lib/vbcast
insecure: true
security: {ca: ca.pem, cert: /etc/ssl/node2.pem, key: keys/node2.pem}
heartbeat: {preset: wan, interval: 250ms}
response_timeout: {normal: 2s, inactive: 10ms}
inactivity: {margin: 2, max: 2h, at_once: 2}
quorum: {planned_floor: 2, last_man_standing: yes}
master: {handback: false, handback_delay: 0s}
queue: {max_bytes: 64MiB, max_age: 1.5h}
state_every: 32MiB
resource_managers:
  - name: orders
    plugin: ledger
    options: {path: x, depth: 3, ratio: 0.5, strict: true, none: null, list: [1, {a: b}]}
adapters: [{plugin: qmp, kinds: [freeze], options: {socket: 'unix:/run/qmp'}}]
hooks: [{event: [node_inactive, node_normal], member: self, command: [bin/pause, "5"], timeout: 1m}]
estimates: {migrate_out: 5s, freeze: 250ms}
log: {level: debug, file: log/own, format: json, levels: {core: debug, net: warn}}
limits: {pending: 5, pending_bytes: 1MiB, wait: 40ms, payload: 64KiB, flight_bytes: 65536, flights: 2, clients: 9}
