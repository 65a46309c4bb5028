actions:
  nginx-config:
    check: [../check-nginx]     # relative to the directory of the node's configuration
    apply: [../install-nginx]
    timeout: 30s
    missed: latest              # each run replaces the whole file, so a returning host needs only the last one
