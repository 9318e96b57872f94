# Data that is given up is not advised to be given up again.
seed 5516
leads 1
cluster 2
settle
weft node drain cluster0/n0-4 --abandon-data
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"env":{"V":"0"},"image":"app:1","name":"db","ports":[{"name":"http","port":80}],"replicas":3,"volumes":[{"mountPath":"/data","name":"data"}]}]}}
weft cluster drain cluster0
power-off cluster0/w108 for-good
follow 2
weft apply {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"env":{"V":"4"},"image":"app:1","name":"db","ports":[{"name":"http","port":80}],"replicas":3,"volumes":[{"mountPath":"/data","name":"data"},{"mountPath":"/logs","name":"logs","size":"1Gi"}]}]}}
follow 2
