apiVersion: swarmchestrate.tu-berlin.de/v1
kind: Application
metadata:
  name: qonnect
  qos: { energy: 0.5, pricing: 0.5, performance: 0 }
