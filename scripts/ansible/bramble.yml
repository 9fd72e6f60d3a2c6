# Makes all machines of the group `bramble` nodes of one cluster. It does for an inventory what
# `bramble bootstrap` does for one machine. You can repeat it at any time. If a blank machine has the name of a
# dead one, it replaces the dead one.
#
#   ansible-playbook -i inventory.yml bramble.yml
#
# You can set these variables for all machines or for single ones. inventory.example.yml has examples.
# Defaults are in brackets.
#
#   bramble_apt_url    address of the apt repository from which to install the package
#   bramble_deb        package file on this machine. Leave out both if the package is already installed
#   bramble_address    address at which the other nodes reach the machine [ansible_host]
#   bramble_name       name of the node [inventory_hostname]. Use the machine's host name, as Docker does
#   bramble_vip        virtual address that is always on a healthy node, such as 192.168.1.100/24.
#                      Installs keepalived if bramble_apt_url or bramble_deb is set
#   bramble_data       none for a witness or a worker, or all [all, or as the dead node of this name].
#                      For an existing node, first run `bramble node set`
#   bramble_disk       partition or disk for the store. A disk with data is an error
#   bramble_yes_erase  true if the disk may be erased although it has data
#   bramble_options    list of other options for `bramble bootstrap`
#   bramble_store      store [/var/lib/bramble/store]. The package's systemd unit works only with the default
#   bramble_program    program [bramble]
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
    program: "{{ bramble_program | default('bramble') }}"
    store: "{{ bramble_store | default('/var/lib/bramble/store') }}"
    port: 7400
    options: >-
      {{ ['--name', bramble_name | default(inventory_hostname), '--store', store]
      + (['--vip', bramble_vip] if bramble_vip is defined else [])
      + (['--data', bramble_data] if bramble_data is defined else [])
      + (['--disk', bramble_disk] if bramble_disk is defined else [])
      + (['--yes-erase', bramble_disk] if bramble_disk is defined and (bramble_yes_erase | default(false) | bool) else [])
      + bramble_options | default([]) }}
    # Messages of `bramble bootstrap` that report a change.
    changes: >-
      joined the cluster|first node of a new|joining the Swarm as|making a |removing the dead|and started|is started|now and
      at each boot|is written
  tasks:
    - name: Add the apt repository
      ansible.builtin.get_url:
        url: "{{ bramble_apt_url }}/bramble.sources"
        dest: /etc/apt/sources.list.d/bramble.sources
        mode: "0644"
      when: bramble_apt_url is defined

    - name: Install the package from the repository
      ansible.builtin.apt:
        name: bramble
        update_cache: true
      when: bramble_apt_url is defined

    - name: Copy the package
      ansible.builtin.copy:
        src: "{{ bramble_deb }}"
        dest: "/var/cache/{{ bramble_deb | basename }}"
        mode: "0644"
      when: bramble_deb is defined

    - name: Install the package
      ansible.builtin.apt:
        deb: "/var/cache/{{ bramble_deb | basename }}"
      when: bramble_deb is defined

    - name: Install keepalived
      ansible.builtin.apt:
        name: keepalived
        install_recommends: false
      when: bramble_vip is defined and (bramble_apt_url is defined or bramble_deb is defined)

    # This does not find a store on a disk that is not mounted yet. The playbook then treats the machine as
    # new, and `bramble bootstrap` finds the store.
    - name: Look for a store
      ansible.builtin.stat:
        path: "{{ store }}/identity"
      register: bramble_found

    - name: Note which machines keep data
      ansible.builtin.set_fact:
        bramble_keeps_data: "{{ bramble_data | default('all') | lower != 'none' }}"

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
        argv: >-
          {{ [program, 'bootstrap'] + options
          + ([] if bramble_found.stat.exists else ['--listen', bramble_address | default(ansible_host)]) }}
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
        argv:
          - "{{ hostvars[bramble_seeds[0]].bramble_program | default('bramble') }}"
          - token
          - --store
          - "{{ hostvars[bramble_seeds[0]].bramble_store | default('/var/lib/bramble/store') }}"
      delegate_to: "{{ bramble_seeds[0] }}"
      when: joins
      register: bramble_made
      changed_when: false
      no_log: true

    - name: Pass the token to the machine
      ansible.builtin.set_fact:
        bramble_token: "{{ bramble_made.stdout }}"
        bramble_peer: >-
          {{ hostvars[bramble_seeds[0]].bramble_address | default(hostvars[bramble_seeds[0]].ansible_host) }}:{{ port }}
      when: joins
      no_log: true

    - name: Bootstrap
      ansible.builtin.command:
        argv: >-
          {{ [program, 'bootstrap'] + options + ['--listen', bramble_address | default(ansible_host), '--peer', bramble_peer,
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
