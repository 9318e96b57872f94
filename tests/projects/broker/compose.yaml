# A bridge publishes the lines of a serial stick, which one host has. The test adds ./data with an earlier message.
services:
  broker:
    image: 100.64.1.3:5001/mosquitto:${RELEASE:-1}
    restart: unless-stopped
    volumes: [./config:/mosquitto/config, ./data:/mosquitto/data]
  bridge:
    image: 100.64.1.3:5001/mosquitto:${RELEASE:-1}
    restart: unless-stopped
    devices: ["${STICK}:/dev/ttyUSB0"]
    depends_on: [broker]
    stop_signal: SIGKILL
    command: sh -c 'while read -r line; do until mosquitto_pub -h broker -q 1 -r -t "$$line" -m "$$line"; do sleep 1; done; done </dev/ttyUSB0'
