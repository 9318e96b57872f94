# A web server from Docker Hub. Every host of its cluster answers for it on port 8080.
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: hello-image }
spec:
  services:
    - name: web
      image: nginx:1.27
      replicas: 3
      ports: [{ name: http, port: 80, publish: { port: 8080 } }]
