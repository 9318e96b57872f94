# exit: the wait for a goal without replicas ended while restored leads sent no tables, so its instance still answered
seed 95951
leads 1
cluster 0
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"env":{"V":"1"},"image":"app:1","name":"web","ports":[{"name":"http","port":80}],"replicas":1}]}}
settle
weft backup --out mesh.backup
replace leads
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"env":{"V":"2"},"image":"app:1","name":"web","ports":[{"name":"http","port":80}],"replicas":0}]}}
