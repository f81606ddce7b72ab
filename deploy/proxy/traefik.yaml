# Traefik 3 as a load balancer that terminates TLS, and encrypts the hop to the nodes.
# See docs/operations/load-balancers.md.
#
#   /etc/traefik/traefik.yaml                       this file, both static and dynamic configuration
#   /etc/traefik/cache.pem, /etc/traefik/cache.key  certificate and key for cache.example
#   /etc/traefik/weir-ca.pem                        output of `weir client-config --print-ca`
#
# Traefik sets X-Forwarded-For and X-Forwarded-Proto. For the nodes to know their clients, set in
# each weir.toml:
#
#   [listen]
#   trusted_proxies = ["ADDRESS_OF_THIS_MACHINE x-forwarded-for"]

global:
  checkNewVersion: false
  sendAnonymousUsage: false

log:
  level: WARN

entryPoints:
  clients:
    address: ":443"
    transport:
      respondingTimeouts:
        # The default ends every upload after 60 s.
        readTimeout: 0s

providers:
  file:
    filename: /etc/traefik/traefik.yaml

tls:
  certificates:
    - certFile: /etc/traefik/cache.pem
      keyFile: /etc/traefik/cache.key

http:
  routers:
    weir:
      rule: Host(`cache.example`)
      tls: {}
      # Do not add the retry middleware. It can replace the status of a quick response with 200,
      # which turns a cache miss into a hit.
      service: weir

  services:
    # Prefer nodes with a quorum, which accept pushes. Without any, the others give misses, not errors.
    weir:
      failover:
        service: weir-quorum
        fallback: weir-ready
    weir-quorum:
      loadBalancer:
        serversTransport: weir
        healthCheck: {path: /readyz/quorum, interval: 1s, timeout: 2s}
        servers: &nodes
          - url: https://cache-1.example:8980
          - url: https://cache-2.example:8980
          - url: https://cache-3.example:8980
    weir-ready:
      loadBalancer:
        serversTransport: weir
        healthCheck: {path: /readyz, interval: 1s, timeout: 2s}
        servers: *nodes

  serversTransports:
    weir:
      rootCAs: [/etc/traefik/weir-ca.pem]
      forwardingTimeouts:
        dialTimeout: 2s
        # A failed health check ends no call. A ping without a response does.
        readIdleTimeout: 2s
        pingTimeout: 3s
