# The test of `weft lab run`: cargo xtask scenario. Exactly the claims that begin with "false" must fail.
name: runner
applications:
  - file: ../examples/hello.yaml
    patch: { services: { web: { requests: { cpu: 1 } } } }
loads:
  - { name: users, from: cloud-1, to: web, port: 80, rate: 10, timeout: 2s }
events:
  - name: the grid gets cleaner
    facts: { edge: { carbon_g_kwh: 20 } }
    run: { command: [weft, scale, default/hello/web, "2"] }
    hold: 0s
    claims:
      - { that: it scales, instances: { of: [web], cluster: edge, min: 2 } }
      - { that: carbon falls, footprint: { max_carbon_g_h: 0.2 } }
      - { that: it answers, requests: { containing: Hello, in_a_row: 5 } }
      - { that: false place, within: 3s, instances: { of: [web], cluster: fog } }
  - name: the edge is cut off
    cut: [edge]
    hold: 3s
    claims:
      - { that: false availability, requests: { max_failed: 0 } }
  - name: the leader is lost
    heal: []
    kill: leader
    hold: 0s
    claims:
      - { that: another takes over, leader: elected }
  - name: it returns
    start: killed
    hold: 0s
    claims:
      - that: three leads run
        succeeds: { command: [sh, -c, 'test "$(weft lab status | grep -c ^lead)" = 3'] }
