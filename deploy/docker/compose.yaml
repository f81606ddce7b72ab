# One cache with TLS: everybody may pull, and CI pushes with a key pair.
#
#   NAME=cache.example.com docker compose up --detach
#
# NAME is the machine's name in the URLs of clients.

services:
  weir:
    image: weir
    # Else the node has another host in each new container, and warns of that.
    hostname: cache
    restart: unless-stopped
    read_only: true
    tmpfs: [/tmp]
    cap_drop: [ALL]
    # The second is the dashboard, for this machine only.
    ports: ["8980:8980", "127.0.0.1:8982:8982"]
    environment:
      WEIR_LISTEN__ADMIN: 0.0.0.0:8982
      WEIR_ADVERTISE__CLIENT: "${NAME:-localhost}:8980"
      WEIR_TLS__CLIENT_CA: /certs/ca.pem
      WEIR_TLS__CLIENT_CRL: /certs/crl.pem
      WEIR_ACCESS: /etc/weir/access.toml
    volumes:
      - data:/var/lib/weir
      - certs:/certs:ro
      - ./access.toml:/etc/weir/access.toml:ro
    depends_on:
      certs:
        condition: service_completed_successfully

  # Makes the key pair of CI, and the CA that it is verified by.
  certs:
    image: weir
    command: certs client ci --keep
    read_only: true
    cap_drop: [ALL]
    volumes: ["certs:/certs"]

volumes:
  data:
  certs:
