# Only the page declares a port. The migration runs once, so it must not start before the database is ready.
x-database: &database
  DB_HOST: visits_db
  DB_PASSWORD_FILE: /run/secrets/db_password

services:
  web:
    image: ${REGISTRY}/nginx:1.27
    ports: ["${WEB_PORT:-8101}:80"]
    volumes: ["./site.conf:/etc/nginx/conf.d/default.conf:ro"]
    depends_on:
      api: { condition: service_healthy }
  api:
    image: ${REGISTRY}/visits:1
    env_file: api.env
    environment:
      <<: *database
      VERSION: ${RELEASE:-unreleased}
      PRICE: $$5
      PORT: 8000
    secrets: [db_password]
    healthcheck:
      test: grep -q ':1F40 00000000:0000 0A' /proc/net/tcp
      interval: 1s
    depends_on:
      migrate: { condition: service_completed_successfully }
      cache: { condition: service_started }
  migrate:
    image: ${REGISTRY}/visits:1
    command: python3 /app/visits.py migrate
    restart: "no"
    environment: *database
    secrets: [db_password]
    depends_on:
      db: { condition: service_healthy }
  cache:
    image: ${REGISTRY}/redis:7
    command: --protected-mode no
    networks:
      default: { aliases: [counter.internal] }
  db:
    image: ${REGISTRY}/postgres:15
    container_name: visits_db
    environment:
      - POSTGRES_PASSWORD_FILE=/run/secrets/db_password
    secrets: [db_password]
    volumes: ["data:/var/lib/postgresql/data"]
    healthcheck:
      test: [CMD, pg_isready, -h, 127.0.0.1]
      interval: 1s
      start_period: 2m

volumes:
  data:

secrets:
  db_password: { file: ./password.txt }
