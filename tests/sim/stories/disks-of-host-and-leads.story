# data: an old copy started once the leads' disks had gone back too, although the cluster's record knew of later starts
seed 94644
leads 1
cluster 0
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"image":"app:1","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"mountPath":"/data","name":"data"}],"env":{"V":"1"}}]}}
snapshot cluster0/n0-4
snapshot leads
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"image":"app:1","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"mountPath":"/data","name":"data"}],"env":{"V":"2"}}]}}
settle
revert cluster0/n0-4
sleep 15
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"image":"app:1","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"mountPath":"/data","name":"data"}],"env":{"V":"3"}}]}}
revert leads
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"image":"app:1","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"mountPath":"/data","name":"data"}],"env":{"V":"4"}}]}}
