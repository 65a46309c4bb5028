# For the rescue section of a block that has announced a restart. A node that has stopped cannot be asked, and is absent.
- name: End the announced absence
  ansible.builtin.command: vbcast inactive end --source ansible --outcome failed
  changed_when: false
  failed_when: false

- name: Stop the play
  ansible.builtin.fail:
    msg: "The task '{{ ansible_failed_task.name }}' has failed; see its error above."
