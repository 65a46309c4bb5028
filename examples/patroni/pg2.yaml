# Patroni and PostgreSQL on the machine of node 2.
scope: main
name: pg2

restapi:
  listen: 127.0.0.1:8009
  connect_address: 127.0.0.1:8009

# The etcd API of the local node. If it does not respond, Patroni fails over to the other nodes.
etcd3:
  host: 127.0.0.1:8423
  protocol: https
  cacert: cluster/certs/ca.pem
  cert: cluster/certs/patroni.pem
  key: cluster/certs/patroni-key.pem

# Read once, by the machine that initializes the database. Use "patronictl edit-config" for later changes.
bootstrap:
  dcs:
    ttl: 20
    loop_wait: 5
    retry_timeout: 7
    postgresql:
      use_pg_rewind: true  # so that a primary that was replaced comes back as a replica

postgresql:
  listen: 127.0.0.1:5442
  connect_address: 127.0.0.1:5442
  data_dir: pg2
  bin_dir: /usr/lib/postgresql/15/bin
  authentication:
    superuser: {username: postgres, password: change-me}
    replication: {username: replicator, password: change-me}
  parameters:
    unix_socket_directories: ""
  pg_hba:
    - host all all all scram-sha-256
    - host replication replicator all scram-sha-256
