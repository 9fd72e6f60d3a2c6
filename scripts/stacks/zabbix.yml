# Zabbix: a database, a server and a web interface, which can run on any node, and an agent on every node. The
# database is on a Bramble volume.
#
# Requirements:
#
# - a Swarm whose nodes run Bramble
# - Docker 25 or later; README.md has the change for Debian 12
# - ports 8081 and 10051 free on all nodes
# - 352 MB of free memory, and at most 832 MB; three nodes with 1 GB are enough
# - at most 64 MB more on each node, for the agent
#
# The database writes continuously, so use long update intervals for your items.
#
# Deploy it as root on a manager. Each backup then has this file and the password:
#
#     mkdir -p -m 700 /mnt/cluster/stacks
#     cp zabbix.yml /mnt/cluster/stacks && cd /mnt/cluster/stacks
#     [ -e zabbix.password ] || head -c 24 /dev/urandom | base64 >zabbix.password
#     docker stack deploy --compose-file zabbix.yml zabbix
#
# The first start fills the database. This takes long on a slow device. Then open http://ADDRESS:8081. ADDRESS
# is the cluster's virtual address or the address of any node. Log in as Admin with the password zabbix, and
# change the password first. For each node, add a host with an active agent. Use the name that `docker node
# ls` shows.

version: "3.12"

services:
  db:
    image: mariadb:10.11
    command:
      - --character-set-server=utf8mb4
      - --collation-server=utf8mb4_bin
      - --log-bin-trust-function-creators=1
      - --innodb-buffer-pool-size=96M
      - --performance-schema=OFF
      - --max-connections=60
    environment:
      MARIADB_DATABASE: zabbix
      MARIADB_USER: zabbix
      MARIADB_PASSWORD_FILE: /run/secrets/zabbix_db_password
      MARIADB_RANDOM_ROOT_PASSWORD: "1"
      MARIADB_AUTO_UPGRADE: "1"
    secrets: [zabbix_db_password]
    volumes: ["db:/var/lib/mysql"]
    networks: [inside]
    healthcheck:
      test: "healthcheck.sh --connect --innodb_initialized"
      start_interval: 1s
      interval: 20s
      timeout: 10s
      retries: 6
      start_period: 10m
    # The database needs time to write its pages when it stops.
    stop_grace_period: 2m
    deploy:
      # Two databases must never use the same files, so one stops before the next starts.
      replicas: 1
      update_config: { order: stop-first, failure_action: rollback }
      rollback_config: { order: stop-first }
      restart_policy: { condition: any, delay: 1s }
      resources:
        limits: { memory: 384M }
        reservations: { memory: 192M }

  server:
    image: zabbix/zabbix-server-mysql:alpine-7.0-latest
    environment:
      DB_SERVER_HOST: db
      MYSQL_DATABASE: zabbix
      MYSQL_USER: zabbix
      MYSQL_PASSWORD_FILE: /run/secrets/zabbix_db_password
      ZBX_CACHESIZE: 16M
      ZBX_VALUECACHESIZE: 8M
      ZBX_STARTPOLLERS: "3"
    secrets: [zabbix_db_password]
    networks: [inside]
    ports: ["10051:10051"]
    # No health check, because nothing may stop the server while it fills the database at its first start. If
    # the server fails, it exits by itself.
    stop_grace_period: 1m
    deploy:
      replicas: 1
      update_config: { order: stop-first, failure_action: rollback }
      rollback_config: { order: stop-first }
      restart_policy: { condition: any, delay: 1s }
      resources:
        limits: { memory: 256M }
        reservations: { memory: 96M }

  web:
    image: zabbix/zabbix-web-nginx-mysql:alpine-7.0-latest
    environment:
      DB_SERVER_HOST: db
      ZBX_SERVER_HOST: server
      MYSQL_DATABASE: zabbix
      MYSQL_USER: zabbix
      MYSQL_PASSWORD_FILE: /run/secrets/zabbix_db_password
    secrets: [zabbix_db_password]
    networks: [inside]
    ports: ["8081:8080"]
    healthcheck:
      test: "curl --fail --silent http://127.0.0.1:8080/ping"
      start_interval: 1s
      interval: 20s
      timeout: 10s
      retries: 3
      # The web interface waits until the server has filled the database.
      start_period: 20m
    deploy:
      replicas: 1
      placement: { max_replicas_per_node: 1 }
      update_config: { order: stop-first, failure_action: rollback }
      rollback_config: { order: stop-first }
      restart_policy: { condition: any, delay: 1s }
      resources:
        limits: { memory: 192M }
        reservations: { memory: 64M }

  agent:
    image: zabbix/zabbix-agent2:alpine-7.0-latest
    environment:
      ZBX_HOSTNAME: "{{.Node.Hostname}}"
      ZBX_SERVER_HOST: server
      ZBX_ACTIVESERVERS: server
      ZBX_PASSIVE_ALLOW: "false"
    networks: [inside]
    deploy:
      mode: global
      # Updates one node at a time.
      update_config: { parallelism: 1, order: stop-first, failure_action: pause }
      restart_policy: { condition: any, delay: 15s }
      resources:
        limits: { memory: 64M }

networks:
  inside:

volumes:
  db:
    driver: bramble
    driver_opts: { size: 8G, exclusive: "true" }

secrets:
  zabbix_db_password:
    file: zabbix.password
