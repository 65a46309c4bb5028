- name: Resolve the address on which the new node is to listen
  ansible.builtin.command:
    argv:
      - python3
      - -c
      - |
        import ipaddress, socket, sys
        address = socket.getaddrinfo(sys.argv[1], None, type=socket.SOCK_STREAM)[0][4][0]
        print(address if ipaddress.ip_address(address).is_loopback else "")
      - "{{ (txvbcast_listen or txvbcast_address).strip('[]') }}"
  register: txvbcast_loopback
  changed_when: false
  failed_when: false  # vbcast explains a name that does not resolve
  check_mode: false

- name: Check that the other hosts could reach the new node
  ansible.builtin.fail:
    msg: >-
      {{ txvbcast_listen or txvbcast_address }} resolves to the loopback address {{ txvbcast_loopback.stdout }} on this
      host, so the other hosts could not reach its node. Correct /etc/hosts, or set txvbcast_listen to this host's IP
      address or to 0.0.0.0.
  when: txvbcast_loopback.stdout | default('') | length > 0
