# An inventory with three Raspberry Pis. Copy this file to inventory.yml, and replace the machines with yours.
bramble:
  hosts:
    pi-1: { ansible_host: 192.168.1.11 }
    pi-2: { ansible_host: 192.168.1.12 }
    # If this one has only a small card, add `bramble_data: none`: see docs/CLUSTER-SIZES.md.
    pi-3: { ansible_host: 192.168.1.13 }
  vars:
    ansible_user: pi
    # The file from `scripts/package arm64`. For an apt repository of your own, set bramble_apt_url instead.
    bramble_deb: "{{ query('fileglob', playbook_dir ~ '/../../target/packages/bramble_*_arm64.deb') | sort | last }}"
    bramble_vip: 192.168.1.100/24
    # Uncomment the first line to use a separate USB stick for the store. If the stick has data, also uncomment
    # the second line, which allows to erase it.
    # bramble_disk: /dev/sda
    # bramble_yes_erase: true
