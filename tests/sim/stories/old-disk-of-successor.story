# data: an agent on an old disk passed its stored orders on to a worker
seed 3609
leads 1
cluster 1 takeover
power-off cluster0/n0-4 for-good
settle
weft node remove cluster0/n0-4 --abandon-data
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"env":{"V":"1"},"image":"app:latest","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"mountPath":"/data","name":"data"}]}]}}
snapshot cluster0/w108
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"env":{"V":"4"},"image":"app:2","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"mountPath":"/data","name":"data"}]}]}}
revert cluster0/w108
