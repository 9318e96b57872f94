apiVersion: codeco.he-codeco.eu/v1alpha1
kind: CodecoApp
metadata: { name: codeco }
spec:
  appName: codeco
  qosClass: Gold
  performanceProfile: Greenness
  codecoapp-msspec:
    - serviceName: web
      podspec:
        containers:
          - name: web
            image: 100.64.1.3:5001/proxy:1
            ports: [{ containerPort: 80, hostPort: 8105 }]
            resources: { limits: { memory: 256Mi } }
            env:
              - { name: API_HOST, value: api }
              - { name: API_PORT, value: "8000" }
      serviceChannels:
        - channelName: web-api
          otherService: { appName: codeco, serviceName: api, port: 8000 }
          advancedChannelSettings: { maxDelay: "1", minBandwidth: 1M }
    - serviceName: api
      podspec:
        containers:
          - name: api
            image: 100.64.1.3:5001/visits:1
            ports: [{ containerPort: 8000 }]
            resources: { limits: { memory: 256Mi } }
            env:
              - { name: VERSION, value: v1 }
              - { name: CACHE_HOST, value: cache }
              - { name: DB_HOST, value: db }
              - { name: DB_PASSWORD, value: lab-password }
      serviceChannels:
        - channelName: api-cache
          otherService: { appName: codeco, serviceName: cache, port: 6379 }
          advancedChannelSettings: { maxDelay: "1", minBandwidth: 1M }
        - channelName: api-db
          otherService: { appName: codeco, serviceName: db, port: 5432 }
          advancedChannelSettings: { maxDelay: "1", minBandwidth: 1M }
    - serviceName: cache
      podspec:
        containers:
          - name: cache
            image: 100.64.1.3:5001/redis:7
            args: [--protected-mode, "no"]
            ports: [{ containerPort: 6379 }]
            resources: { limits: { memory: 256Mi } }
    - serviceName: db
      podspec:
        containers:
          - name: db
            image: 100.64.1.3:5001/postgres:15
            ports: [{ containerPort: 5432 }]
            resources: { limits: { memory: 256Mi } }
            env:
              - { name: POSTGRES_PASSWORD, value: lab-password }
