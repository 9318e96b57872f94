# advice: diagnose advised a restore for a service without backups
seed 3518
leads 1
cluster 1
snapshot cluster0/n0-4
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"env":{"V":"15"},"image":"app:1","name":"web","ports":[{"name":"http","port":80}],"replicas":3,"volumes":[{"mountPath":"/data","name":"data"}]}]}}
revert cluster0/n0-4
follow 2
