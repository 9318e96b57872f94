# A constraint that arrives during a check must not let the instance stop.
seed 5178
leads 1
cluster 2
cluster 0
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"2"},"image":"app:latest","name":"db","ports":[{"name":"http","port":80,"protocol":"TCP","readiness":false}],"volumes":[{"mountPath":"/data","name":"data"}]}]}}
settle
weft restart shop/app/db
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"constraints":{"tier":["cloud","fog"]},"env":{"V":"2"},"image":"app:latest","name":"db","ports":[{"name":"http","port":80,"protocol":"TCP","readiness":false}],"volumes":[{"mountPath":"/data","name":"data"}]}]}}
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"constraints":{"tier":["cloud","fog"]},"env":{"V":"4"},"image":"app:latest","name":"db","ports":[{"name":"http","port":80,"protocol":"TCP","readiness":false}],"volumes":[{"mountPath":"/data","name":"data"}]}]}}
