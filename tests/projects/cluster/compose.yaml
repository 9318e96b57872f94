# Redis Cluster. Its members keep their state in the image's VOLUME, and are healthy only once they have met.
x-member: &member
  image: 100.64.1.3:5001/redis:7
  restart: always
  environment: { RELEASE: "${RELEASE:-1}" }
  volumes: [./redis.conf:/etc/redis.conf:ro]
  healthcheck: { test: redis-cli cluster info | grep cluster_known_nodes:3, interval: 2s, retries: 60 }
services:
  one: { <<: *member, command: redis-server /etc/redis.conf --cluster-announce-ip one }
  two: { <<: *member, command: redis-server /etc/redis.conf --cluster-announce-ip two }
  three: { <<: *member, command: redis-server /etc/redis.conf --cluster-announce-ip three }
  create:
    image: 100.64.1.3:5001/redis:7
    restart: on-failure
    command: >-
      sh -c 'redis-cli -h one cluster info | grep cluster_known_nodes:3 ||
      redis-cli --cluster-yes --cluster create $$(getent ahostsv4 one two three | grep STREAM | cut -d" " -f1 | while read ip; do echo $$ip:6379; done)'
