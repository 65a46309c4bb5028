cluster: {name: rack, id: 6f1e}
node: {id: 1}
listen:
  peer: 127.0.0.1:8410
  client: 127.0.0.1:8411
  http: 127.0.0.1:8412
  etcd_metrics: 127.0.0.1:2381
members:
  - {id: 1, name: node1, peer: 127.0.0.1:8410}
  - {id: 2, name: node2, peer: 127.0.0.1:8420}
  - {id: 3, name: node3, peer: 127.0.0.1:8430}
data_dir: node1
insecure: true
