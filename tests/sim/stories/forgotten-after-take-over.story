# A new agent learns from the workers which version they run.
seed 4941
leads 1
cluster 2 takeover
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"env":{"V":"1"},"image":"app:1","name":"web","ports":[{"name":"http","port":80}],"replicas":3}]}}
settle
snapshot leads
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"env":{"V":"2"},"image":"app:1","name":"web","ports":[{"name":"http","port":80}],"replicas":3}]}}
settle
revert leads
power-off cluster0/n0-4 for-good
sleep 90
settle
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"env":{"V":"1"},"image":"app:1","name":"web","ports":[{"name":"http","port":80}],"replicas":3}]}}
settle
