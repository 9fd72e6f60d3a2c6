# Makes all machines of the group `bramble` nodes of one cluster. It does for an inventory what
# `bramble bootstrap` does for one machine. You can repeat it at any time. If a blank machine has the name of a
# dead one, it replaces the dead one.
#
#   ansible-playbook -i inventory.yml --ask-become-pass bramble.yml
#
# The option asks for the password that sudo needs on the machines. Leave it out if sudo needs none.
#
# You can set these variables for all machines or for single ones. inventory.example.yml has examples.
# Defaults are in brackets. An empty variable has its default, except for bramble_data.
#
#   bramble_apt_url    address of the apt repository from which to install the package
#   bramble_deb        package file on this machine. Leave out both if the package is already installed
#   bramble_address    address at which the other nodes reach the machine [ansible_host, or its name]
#   bramble_name       name of the node [inventory_hostname]. Use the machine's host name, as Docker does
#   bramble_vip        virtual address that is always on a healthy node, such as 192.168.1.100/24.
#                      Installs keepalived if bramble_apt_url or bramble_deb is set
#   bramble_data       none for a witness or a worker, or all [all, or as the dead node of this name].
#                      For an existing node, first run `bramble node set`
#   bramble_disk       partition or disk for the store. A disk with data is an error
#   bramble_yes_erase  true if the disk may be erased although it has data
#   bramble_options    other options for `bramble bootstrap`: a list, or words without quotes
#   bramble_store      store [/var/lib/bramble/store]. The package's systemd unit works only with the default
#   bramble_program    binary [bramble]
#
# The machines need python3. This machine needs only ansible-core. All machines of the group must be
# reachable. Otherwise the playbook does nothing, because an unreachable machine may belong to a cluster that
# the others have to join.

- name: Prepare all machines
  hosts: bramble
  gather_facts: false
  any_errors_fatal: true
  become: true
  vars: &vars
    program: "{{ bramble_program | default('bramble', true) }}"
    store: "{{ bramble_store | default('/var/lib/bramble/store', true) }}"
    apt_url: "{{ bramble_apt_url | default('', true) | trim }}"
    package_file: "{{ bramble_deb | default('', true) | trim }}"
    vip: "{{ bramble_vip | default('', true) | trim }}"
    disk: "{{ bramble_disk | default('', true) | trim }}"
    data_role: "{{ bramble_data | default('') | trim | lower }}"
    other_options: "{{ bramble_options | default([], true) }}"
    # Messages of `bramble bootstrap` that report a change.
    changes: >-
      joined the cluster|first node of a new|joining the Swarm as|making a |removing the dead|and started|is started|now and
      at each boot|is written
  tasks:
    # Ansible reads an empty value in YAML and `None` in an INI file alike. Only the second means a witness.
    - name: Check bramble_data
      ansible.builtin.fail:
        msg: Set bramble_data to all or none, in lower case, or remove it.
      when: bramble_data | default('') is none or data_role not in ['', 'all', 'none']

    # A task with no_log would hide a mistake in the inventory.
    - name: Read the inventory
      ansible.builtin.set_fact:
        bramble_listen: "{{ bramble_address | default(ansible_host, true) | default(inventory_hostname, true) | trim }}"
        bramble_keeps_data: "{{ data_role != 'none' }}"
        bramble_token_command: ["{{ program }}", token, --store, "{{ store }}"]
        bramble_command: >-
          {{ [program, 'bootstrap', '--name', bramble_name | default(inventory_hostname, true) | trim, '--store', store]
          + (['--vip', vip] if vip else [])
          + (['--data', data_role] if data_role else [])
          + (['--disk', disk] if disk else [])
          + (['--yes-erase', disk] if disk and (bramble_yes_erase | default(false, true) | bool) else [])
          + (other_options.split() if other_options is string else other_options) }}

    - name: Add the apt repository
      ansible.builtin.get_url:
        url: "{{ apt_url }}/bramble.sources"
        dest: /etc/apt/sources.list.d/bramble.sources
        mode: "0644"
      when: apt_url != ''

    - name: Install the package from the repository
      ansible.builtin.apt:
        name: bramble
        update_cache: true
      when: apt_url != ''

    - name: Copy the package
      ansible.builtin.copy:
        src: "{{ package_file }}"
        dest: "/var/cache/{{ package_file | basename }}"
        mode: "0644"
      when: package_file != ''

    - name: Install the package
      ansible.builtin.apt:
        deb: "/var/cache/{{ package_file | basename }}"
      when: package_file != ''

    - name: Install keepalived
      ansible.builtin.apt:
        name: keepalived
        install_recommends: false
      when: vip != '' and (apt_url != '' or package_file != '')

    # This does not find a store on a disk that is not mounted yet. The playbook then treats the machine as
    # new, and `bramble bootstrap` finds the store.
    - name: Look for a store
      ansible.builtin.stat:
        path: "{{ store }}/identity"
      register: bramble_found

- name: Start the machines that have a store, or the first machine of a new cluster
  hosts: bramble
  gather_facts: false
  any_errors_fatal: true
  become: true
  vars: *vars
  tasks:
    - name: Find these machines
      ansible.builtin.set_fact:
        bramble_seeds: "{{ with_store if with_store else (with_data + groups['bramble'])[:1] }}"
      vars:
        with_data: >-
          {{ groups['bramble'] | map('extract', hostvars) | selectattr('bramble_keeps_data')
          | map(attribute='inventory_hostname') | list }}
        with_store: >-
          {{ groups['bramble'] | map('extract', hostvars) | selectattr('bramble_found.stat.exists')
          | map(attribute='inventory_hostname') | list }}

    # Must run on all of them at the same time. After a power failure, no node is healthy until a majority
    # runs.
    - name: Bootstrap
      ansible.builtin.command:
        argv: "{{ bramble_command + ([] if bramble_found.stat.exists else ['--listen', bramble_listen]) }}"
      when: inventory_hostname in bramble_seeds
      register: bramble_done
      changed_when: bramble_done.stdout is search(changes)
      failed_when: false
      # The output of the first machine contains a join token.
      no_log: true

    - name: Show the error
      ansible.builtin.fail:
        msg: "{{ bramble_done.stdout_lines | reject('search', '--token') | list + bramble_done.stderr_lines }}"
      when: inventory_hostname in bramble_seeds and bramble_done.rc != 0

- name: Add the other machines with data
  hosts: bramble
  gather_facts: false
  any_errors_fatal: true
  become: true
  vars:
    <<: *vars
    joins: "{{ inventory_hostname not in bramble_seeds and bramble_keeps_data }}"
  tasks: &join
    - name: Create a join token for each machine
      ansible.builtin.command:
        argv: "{{ hostvars[bramble_seeds[0]].bramble_token_command }}"
      delegate_to: "{{ bramble_seeds[0] }}"
      when: joins
      register: bramble_made
      changed_when: false
      no_log: true

    - name: Pass the token to the machine
      ansible.builtin.set_fact:
        bramble_token: "{{ bramble_made.stdout }}"
      when: joins
      no_log: true

    - name: Bootstrap
      ansible.builtin.command:
        argv: >-
          {{ bramble_command + ['--listen', bramble_listen, '--peer', hostvars[bramble_seeds[0]].bramble_listen,
          '--token-file', '-'] }}
        # Other users of the machine could see an argument.
        stdin: "{{ bramble_token }}"
      when: joins
      register: bramble_done
      changed_when: bramble_done.stdout is search(changes)
      failed_when: false
      no_log: true

    - name: Show the error
      ansible.builtin.fail:
        msg: "{{ bramble_done.stdout_lines | reject('search', '--token') | list + bramble_done.stderr_lines }}"
      when: joins and bramble_done.rc != 0

    - name: Delete the token
      ansible.builtin.set_fact:
        bramble_token: ""
      no_log: true

# The cluster admits them only beside two nodes with data.
- name: Add the machines without data
  hosts: bramble
  gather_facts: false
  any_errors_fatal: true
  become: true
  vars:
    <<: *vars
    joins: "{{ inventory_hostname not in bramble_seeds and not bramble_keeps_data }}"
  tasks: *join

- name: Show the state of the cluster
  hosts: bramble
  gather_facts: false
  become: true
  vars: *vars
  tasks:
    - name: Get the status from the first machine
      ansible.builtin.command:
        argv: ["{{ program }}", status, --store, "{{ store }}"]
      register: bramble_status
      changed_when: false
      # Exit status 1 means that the filesystem works, but a node needs attention. It may still copy data.
      failed_when: bramble_status.rc not in [0, 1]
      run_once: true

    - name: Show the status
      ansible.builtin.debug:
        var: bramble_status.stdout_lines
      run_once: true
