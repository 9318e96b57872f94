# traffic: restored leads ended the hold of a service whose instance had stopped for its successor
seed 95902
leads 1
cluster 2
cluster 0
cluster 0
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"},{"toHostsOf":"cluster2"}],"services":[{"env":{"V":"1"},"image":"app:1","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"mountPath":"/data","name":"data"}]}]}}
settle
weft backup --out mesh.backup
weft apply {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"},{"toHostsOf":"cluster2"}],"services":[{"env":{"V":"8"},"image":"app:1","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"mountPath":"/data","name":"data"}]}]}}
sleep 1
replace leads
