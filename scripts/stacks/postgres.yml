# PostgreSQL on a Bramble volume. It can run on any node. Bramble keeps a second server out of its directory.
#
# Requirements:
#
# - a Swarm whose nodes run Bramble 0.5 or later
# - Docker 25 or later; README.md has the change for Debian 12
# - 128 MB of free memory on one node; the stack uses at most 320 MB
#
# Deploy it as root on a manager. Each backup then has this file and the password:
#
#     mkdir -p -m 700 /mnt/cluster/stacks
#     cp postgres.yml /mnt/cluster/stacks && cd /mnt/cluster/stacks
#     [ -e postgres.password ] || head -c 24 /dev/urandom | base64 >postgres.password
#     docker stack deploy --compose-file postgres.yml postgres
#
# Give your application the secret postgres_password and the network postgres_inside. It connects to the host db, as the
# user postgres.

version: "3.12"

services:
  db:
    image: postgres:17
    # Small buffers and few connections, for nodes with 1 GB of memory.
    command: ["-c", "shared_buffers=64MB", "-c", "max_connections=40"]
    environment:
      POSTGRES_PASSWORD_FILE: /run/secrets/postgres_password
    secrets: [postgres_password]
    volumes: ["db:/var/lib/postgresql/data"]
    networks: [inside]
    healthcheck:
      test: "pg_isready -h 127.0.0.1 -U postgres"
      start_interval: 1s
      interval: 20s
      timeout: 10s
      retries: 6
      # The first start creates the database. This takes long on a slow device.
      start_period: 10m
    # The database needs time to write its pages when it stops.
    stop_grace_period: 2m
    deploy:
      replicas: 1
      update_config: { order: stop-first, failure_action: rollback }
      rollback_config: { order: stop-first }
      # A successor ends while the old server runs, so Swarm must keep trying.
      restart_policy: { condition: any, delay: 1s }
      resources:
        limits: { memory: 320M }
        reservations: { memory: 128M }

  # Keeps the network and the image ready on each node: see README.md.
  anchor:
    image: postgres:17
    entrypoint: ["sleep", "3650d"]
    stop_signal: SIGKILL
    networks: [inside]
    deploy:
      mode: global
      update_config: { order: stop-first }
      restart_policy: { condition: any }
      resources:
        limits: { memory: 16M }

networks:
  inside:

volumes:
  db:
    driver: bramble
    driver_opts: { size: 2G, exclusive: "true" }

secrets:
  postgres_password:
    name: postgres_password
    file: postgres.password
