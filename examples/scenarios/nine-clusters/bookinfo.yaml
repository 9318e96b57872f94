# Bookinfo's call graph with synthetic services, in QONNECT's tiers.
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: bookinfo }
spec:
  services:
    - name: productpage
      command: [weft, lab, mock, productpage, --call, "details:8080", --call, "reviews:8080"]
      constraints: { tier: [cloud] }
      ports: &http [{ name: http, port: 8080 }]
      requests: { cpu: 500m }
    - name: details
      command: [weft, lab, mock, details]
      constraints: { tier: [fog] }
      ports: *http
      requests: { cpu: 500m }
    - name: reviews-v1
      command: [weft, lab, mock, reviews-v1]
      constraints: { tier: [fog] }
      ports: *http
      requests: { cpu: 500m }
    - name: reviews-v2
      command: [weft, lab, mock, reviews-v2, --call, "ratings:8080"]
      constraints: { tier: [fog] }
      ports: *http
      requests: { cpu: 500m }
    - name: reviews-v3
      command: [weft, lab, mock, reviews-v3, --call, "ratings:8080"]
      constraints: { tier: [fog] }
      ports: *http
      requests: { cpu: 500m }
    - name: ratings
      command: [weft, lab, mock, ratings]
      constraints: { tier: [edge] }
      ports: *http
      requests: { cpu: 500m }
    - { name: reviews, backends: [reviews-v1, reviews-v2, reviews-v3], ports: *http }
  links:
    - { from: productpage, to: details }
    - { from: productpage, to: reviews }
    - { from: reviews-v2, to: ratings }
    - { from: reviews-v3, to: ratings }
    # QONNECT places a tier's services as one unit. Without this limit, the goal performance spreads them over the fog.
    - { from: details, to: reviews, maxLatency: 5ms }
  grants:
    - { service: productpage, toHostsOf: edge-energy }
