# advice: weft volume use was refused in a drained cluster, without a way out
seed 94273
leads 1
cluster 0
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"image":"app:1","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"mountPath":"/data","name":"data"}],"env":{"V":"1"}}]}}
snapshot cluster0/n0-4
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"image":"app:1","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"mountPath":"/data","name":"data"}],"env":{"V":"2"}}]}}
settle
weft cluster drain cluster0 --abandon-data
revert cluster0/n0-4
follow 0
