# WordPress with MariaDB, on bind mounts of directories in Bramble's filesystem. Otherwise it is the same as
# wordpress.yml, which uses volumes. With bind mounts, you can keep your paths when you move from GlusterFS.
# The directories have no size limits unless you set them with `bramble volume quota`.
#
# Requirements:
#
# - a Swarm whose nodes run Bramble
# - Docker 25 or later; README.md has the change for Debian 12
# - port 8080 free on all nodes
# - 256 MB of free memory, on one node or two; the stack uses at most 576 MB
#
# Deploy it as root on a manager. Each backup then has this file and the password:
#
#     mkdir -p -m 700 /mnt/cluster/stacks
#     cp wordpress-bind.yml /mnt/cluster/stacks && cd /mnt/cluster/stacks
#     mkdir -p /mnt/cluster/wordpress/db /mnt/cluster/wordpress/html
#     [ -e wordpress.password ] || head -c 24 /dev/urandom | base64 >wordpress.password
#     docker stack deploy --compose-file wordpress-bind.yml wordpress
#
# Then open http://ADDRESS:8080. ADDRESS is the cluster's virtual address or the address of any node.

version: "3.12"

services:
  db:
    image: mariadb:11.4
    # A small buffer pool and few connections, for nodes with 1 GB of memory.
    command: ["--innodb-buffer-pool-size=64M", "--performance-schema=OFF", "--max-connections=40"]
    environment:
      MARIADB_DATABASE: wordpress
      MARIADB_USER: wordpress
      MARIADB_PASSWORD_FILE: /run/secrets/wordpress_db_password
      MARIADB_RANDOM_ROOT_PASSWORD: "1"
      MARIADB_AUTO_UPGRADE: "1"
    secrets: [wordpress_db_password]
    volumes:
      # Swarm starts the service only where this directory exists, so only where the filesystem is mounted.
      - type: bind
        source: /mnt/cluster/wordpress/db
        target: /var/lib/mysql
    networks: [inside]
    healthcheck:
      test: "healthcheck.sh --connect --innodb_initialized"
      start_interval: 1s
      interval: 20s
      timeout: 10s
      retries: 6
      # The first start creates the database. This takes long on a slow device.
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
        limits: { memory: 320M }
        reservations: { memory: 160M }

  wordpress:
    image: wordpress:apache
    command:
      - apache2-foreground
      # Each request takes a process with PHP. Apache's default of 150 processes would fill the node's memory.
      - -c
      - MaxRequestWorkers 8
      # Neither an idle visitor nor a database on a dead node may keep one of these processes for long.
      - -c
      - KeepAlive Off
      - -c
      - php_admin_value default_socket_timeout 3
    # A process that waits for a database on a dead node gives up after 5 seconds. Slow queries go on. Without a proxy in
    # front, a visitor whose line is silent for 5 to 13 seconds loses his download.
    sysctls:
      net.ipv4.tcp_keepalive_time: 2
      net.ipv4.tcp_keepalive_intvl: 1
      net.ipv4.tcp_keepalive_probes: 3
      net.ipv4.tcp_retries2: 5
    environment:
      WORDPRESS_DB_HOST: db
      WORDPRESS_DB_NAME: wordpress
      WORDPRESS_DB_USER: wordpress
      WORDPRESS_DB_PASSWORD_FILE: /run/secrets/wordpress_db_password
    secrets: [wordpress_db_password]
    volumes:
      - type: bind
        source: /mnt/cluster/wordpress/html
        target: /var/www/html
    networks: [inside]
    ports: ["8080:80"]
    healthcheck:
      # Checks only Apache. If the database fails, restarting WordPress does not help.
      test: "bash -c '</dev/tcp/127.0.0.1/80'"
      start_interval: 1s
      interval: 20s
      timeout: 10s
      retries: 3
      start_period: 5m
    deploy:
      # After the setup, `docker service scale wordpress_wordpress=2` runs it on two nodes, which share the
      # files.
      replicas: 1
      placement: { max_replicas_per_node: 1 }
      update_config: { order: stop-first, failure_action: rollback }
      rollback_config: { order: stop-first }
      restart_policy: { condition: any, delay: 1s }
      resources:
        limits: { memory: 256M }
        reservations: { memory: 96M }

  # Keeps the network and the image ready on each node: see README.md.
  anchor:
    image: mariadb:11.4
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

secrets:
  wordpress_db_password:
    file: wordpress.password
