# Portainer: a server and an agent on every node. The server's data is on a Bramble volume, so it can run on
# any manager.
#
# Requirements:
#
# - a Swarm whose nodes run Bramble
# - port 9443 free on all nodes
# - memory: at most 128 MB on each node, and 256 MB more on the node with the server
#
# Deploy it as root on a manager. Each backup then has this file, and the password of the user `admin`:
#
#     mkdir -p -m 700 /mnt/cluster/stacks
#     cp portainer.yml /mnt/cluster/stacks && cd /mnt/cluster/stacks
#     [ -e portainer.password ] || head -c 18 /dev/urandom | base64 >portainer.password
#     docker stack deploy --compose-file portainer.yml portainer
#
# Then open https://ADDRESS:9443. ADDRESS is the cluster's virtual address or the address of any node.

version: "3.8"

services:
  agent:
    image: portainer/agent:lts
    environment:
      AGENT_CLUSTER_ADDR: tasks.agent
    volumes:
      - type: bind
        source: /var/run/docker.sock
        target: /var/run/docker.sock
      # Volumes that Docker stores on this node.
      - type: bind
        source: /var/lib/docker/volumes
        target: /var/lib/docker/volumes
    networks: [agents]
    deploy:
      mode: global
      placement: { constraints: ["node.platform.os == linux"] }
      # Updates one node at a time.
      update_config: { parallelism: 1, order: stop-first, failure_action: pause }
      restart_policy: { condition: any, delay: 5s }
      resources:
        limits: { memory: 128M }

  portainer:
    image: portainer/portainer-ce:lts
    command: ["-H", "tcp://tasks.agent:9001", "--tlsskipverify", "--admin-password-file", "/run/secrets/portainer_admin_password"]
    secrets: [portainer_admin_password]
    volumes: ["data:/data"]
    networks: [agents]
    ports: ["9443:9443"]
    # No health check, because the image has no binary for it. If the server fails, it exits, and Swarm
    # restarts it.
    stop_grace_period: 30s
    deploy:
      # Only one server can use the database.
      replicas: 1
      placement: { constraints: ["node.role == manager"] }
      update_config: { order: stop-first, failure_action: rollback }
      rollback_config: { order: stop-first }
      restart_policy: { condition: any, delay: 1s }
      resources:
        limits: { memory: 256M }
        reservations: { memory: 64M }

networks:
  agents:
    driver_opts: { encrypted: "" }

volumes:
  data:
    driver: bramble
    driver_opts: { size: 1G, mode: "0700", exclusive: "true" }

secrets:
  portainer_admin_password:
    file: portainer.password
