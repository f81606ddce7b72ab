# One node of a production cluster. This file is the same on every machine; .env beside it has
# what differs, and any other WEIR_SECTION__KEY variable. See docs/operations/deploy.md.

services:
  weir:
    image: ${IMAGE:?set it in .env}
    container_name: weir
    hostname: ${WEIR_NODE__NAME:?set it in .env}
    restart: unless-stopped
    # Docker's default of 10 s would leave no margin for the node's own shutdown.
    stop_grace_period: 20s
    read_only: true
    tmpfs: [/tmp]
    cap_drop: [ALL]
    # Unlike the default driver, this one rotates the log.
    logging: {driver: local}
    network_mode: bridge
    ports:
      - 443:8980
      - ${PRIVATE_ADDRESS:?set it in .env}:8981:8981
    volumes:
      - weir:/var/lib/weir
      - /etc/weir:/run/secrets:ro
    env_file: .env
    environment:
      # On an empty volume, the node waits for `weir init --private` or a join token. The second line
      # keeps images up to version 1.2 from creating a cluster.
      - WEIR_JOIN_ONLY=true
      - WEIR_CREATE=false
      - WEIR_JOIN_TOKEN=${WEIR_JOIN_TOKEN:-}
      - WEIR_ADVERTISE__PEER=${PRIVATE_ADDRESS}:8981
      # Clients without credentials are denied, whatever the access rules say.
      - WEIR_PRIVATE=${WEIR_PRIVATE:-true}
      # Metrics, the dashboard and admin commands are served on port 443, to credentials only.
      - WEIR_LISTEN__PUBLIC_ADMIN=${WEIR_LISTEN__PUBLIC_ADMIN-true}

volumes:
  # Docker mounts the volume whenever the container starts, and fails if it is not attached.
  weir:
    name: weir
    driver_opts:
      type: ext4
      device: /dev/disk/by-label/weir
