# PHP fills the volume that nginx serves. The test adds ./db, which MariaDB has written, and a picture in ./html.
services:
  db:
    image: 100.64.1.3:5001/mariadb:10
    restart: always
    volumes: [./db:/var/lib/mysql]
    environment: { RELEASE: "${RELEASE:-1}" }
    healthcheck: { test: [CMD, mariadb, -h, 127.0.0.1, -uapp, -papp, -e, select 1], interval: 2s, retries: 60 }
  php:
    image: 100.64.1.3:5001/php:${RELEASE:-1}
    restart: always
    volumes: [site:/var/www/site]
    depends_on: { db: { condition: service_healthy } }
  web:
    image: 100.64.1.3:5001/nginx:1.27
    restart: always
    ports: ["8201:80", "127.0.0.1:8202:81"]
    volumes: [site:/var/www/site:ro, ./html:/var/www/html:ro, ./conf:/etc/nginx/conf.d:ro]
    depends_on: [php]
volumes: { site: {} }
