# An image that no registry has. The test adds BusyBox to ./app.
services:
  store:
    build: { context: app, target: "release${RELEASE:-1}" }
    image: notes
    restart: always
    volumes: [kept:/kept, "${HOST_DIR}/new:/media", ./app.conf:/etc/app.conf:ro]
  reader:
    image: notes
    restart: always
    volumes: ["${HOST_DIR}/new:/media:ro"]
volumes: { kept: {} }
