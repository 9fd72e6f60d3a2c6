# A PHP site with three replicas behind Traefik. They share their code and their sessions, but do not fight for files:
#
# - A cookie keeps each visitor on one replica, so a session's file stays on one node. If that node fails, the next
#   replica finds the session.
# - Each replica writes its own log.
#
# Requirements:
#
# - a Swarm of three nodes that run Bramble
# - Docker 25 or later; README.md has the change for Debian 12
# - the stack of traefik.yml
# - 48 MB of free memory on each node; a replica uses at most 192 MB
#
# Deploy it as root on a manager. Each backup then has this file:
#
#     mkdir -p -m 700 /mnt/cluster/stacks
#     cp replicas.yml /mnt/cluster/stacks && cd /mnt/cluster/stacks
#     export SITE_HOST=www.example.org
#     docker stack deploy --compose-file replicas.yml site
#
# Then copy your site to /mnt/cluster/volumes/site_html.

version: "3.12"

services:
  web:
    image: php:8.3-apache
    environment:
      # Swarm numbers the replicas from 1.
      REPLICA: "{{.Task.Slot}}"
    command:
      - apache2-foreground
      # Each request takes a process with PHP. Apache's default of 150 processes would fill the node's memory.
      - -c
      - MaxRequestWorkers 6
      # An idle connection would keep one of these processes.
      - -c
      - KeepAlive Off
      - -c
      - GlobalLog /logs/access-$${REPLICA}.log combined
      - -c
      - php_admin_value error_log /logs/php-$${REPLICA}.log
      - -c
      - php_admin_value session.save_path /sessions
    volumes: ["html:/var/www/html", "sessions:/sessions", "logs:/logs"]
    networks: [proxy]
    healthcheck:
      test: "bash -c '</dev/tcp/127.0.0.1/80'"
      start_interval: 1s
      interval: 20s
      timeout: 10s
      retries: 3
      start_period: 1m
    deploy:
      replicas: 3
      placement: { max_replicas_per_node: 1 }
      labels:
        - traefik.enable=true
        - traefik.http.routers.site.rule=Host(`${SITE_HOST:?set SITE_HOST to the name of your site}`)
        - traefik.http.routers.site.tls.certresolver=letsencrypt
        - traefik.http.services.site.loadbalancer.server.port=80
        - traefik.http.services.site.loadbalancer.sticky.cookie.name=replica
      update_config: { order: stop-first, failure_action: rollback }
      rollback_config: { order: stop-first }
      restart_policy: { condition: any, delay: 1s }
      resources:
        limits: { memory: 192M }
        reservations: { memory: 48M }

networks:
  proxy:
    external: true

volumes:
  html:
    driver: bramble
    driver_opts: { size: 4G }
  sessions:
    driver: bramble
    driver_opts: { size: 200M, uid: "33", mode: "0700" }
  logs:
    driver: bramble
    driver_opts: { size: 1G, uid: "33" }
