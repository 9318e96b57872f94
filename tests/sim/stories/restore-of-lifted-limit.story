# traffic: a backup's limit on a cluster, lifted since, kept the leads from adopting the instance that served there
seed 95840
leads 1
cluster 0
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"env":{"V":"1"},"image":"app:1","name":"db","ports":[{"name":"http","port":80,"protocol":"TCP","readiness":false}]}]}}
weft cluster set cluster0 --namespaces team
weft backup --out mesh.backup
weft cluster set cluster0 --unset namespaces
follow 2
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"env":{"V":"4"},"image":"app:1","name":"db","ports":[{"name":"http","port":80}]}]}}
replace leads
