# data: a drain replaced an instance that had just begun to write
seed 422
leads 3
cluster 0
cluster 1
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"4"},"image":"app:1","name":"web","ports":[{"name":"http","port":80}],"replicas":3},{"env":{"V":"5"},"image":"app:1","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"mountPath":"/data","name":"data"}]}]}}
weft scale shop/app/db 3
weft node drain cluster1/w110 --wait
