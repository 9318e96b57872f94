# writers: an agent on an old disk started a single writer that a worker still ran
seed 327
leads 1
cluster 2
cluster 1
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"1"},"image":"app:latest","name":"web","ports":[{"name":"http","port":80}],"writers":"one"}]}}
settle
snapshot cluster0/n0-4
follow 3
weft scale shop/app/web 0 --wait
settle
weft scale shop/app/web 1 --wait
revert cluster0/n0-4
