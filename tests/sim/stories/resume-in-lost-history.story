# An agent does not resume from a log index that the leads have written anew.
seed 12543
leads 1
cluster 1
cluster 0
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"2"},"image":"app:latest","name":"db","ports":[{"name":"http","port":80,"protocol":"TCP","readiness":false}]}]}}
snapshot leads
sleep 1
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"3"},"image":"app:latest","name":"db","ports":[{"name":"http","port":80,"protocol":"TCP","readiness":false}],"writers":"one"}]}}
sleep 10
snapshot leads
settle
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"4"},"image":"app:latest","name":"db","ports":[{"name":"http","port":80,"protocol":"TCP","readiness":false}],"securityContext":{"privileged":true},"writers":"one"}]}}
revert leads
weft delete shop/app
