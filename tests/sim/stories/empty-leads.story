# bystander: a restore replaced every instance, if an agent had reached the empty leads first
seed 1
leads 1
cluster 1
cluster 0
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"1"},"image":"app:1","ports":[{"name":"http","port":80}],"name":"db","volumes":[{"mountPath":"/data","name":"data"}]}]}}
weft backup --out mesh.backup
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"2"},"image":"app:1","ports":[{"name":"http","port":80}],"name":"db","volumes":[{"mountPath":"/data","name":"data"}]},{"env":{"V":"2"},"image":"app:1","ports":[{"name":"http","port":80}],"name":"web"}]}}
settle
wipe leads
sleep 20
weft restore mesh.backup
settle
expect shop/app/db 1 2
