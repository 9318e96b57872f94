# Leads that went back replace an instance of a digest that they have lost.
seed 10008
leads 1
cluster 0
cluster 1
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"3"},"image":"app:latest","name":"web","ports":[{"name":"http","port":80}],"replicas":2}]}}
snapshot leads
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"3"},"image":"app:latest","name":"web","ports":[{"name":"http","port":80}],"replicas":2}]}}
follow 1
docker push app:latest
weft restart shop/app/web --wait
revert leads
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"3"},"image":"app:latest","name":"web","ports":[{"name":"http","port":80}],"replicas":2}]}}
follow 0
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"3"},"image":"app:latest","name":"web","ports":[{"name":"http","port":80}],"replicas":2}]}}
