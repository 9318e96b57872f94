# Caddy serves two host names at ports 80 and 443, and gets their certificates from Let's Encrypt.
# Point both names at the node that `weft get bindings` shows for caddy.
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: front }
spec:
  services:
    - name: caddy
      image: caddy:2
      ports:
        # With local, Caddy sees its visitors' addresses.
        - { name: http, port: 80, publish: { local: true } }
        - { name: https, port: 443, publish: { local: true } }
      # The certificates outlast updates, and keep Caddy on its node.
      volumes: [{ name: data, mountPath: /data }]
      files:
        - path: /etc/caddy/Caddyfile
          content: |
            {
              email admin@example.com
            }
            shop.example.com {
              reverse_proxy shop:80
            }
            whoami.example.com {
              respond "{remote_host}"
            }
    - name: shop
      image: nginx:1.27
      replicas: 2
      ports: [{ name: http, port: 80 }]
  links: [{ from: caddy, to: shop }]
