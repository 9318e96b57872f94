# plan: restored leads adopted an instance that they had ordered to stop
seed 1233
leads 1
cluster 1
cluster 0
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"6"},"image":"app:latest","name":"web","ports":[{"name":"http","port":80}],"volumes":[{"claimName":"data","mountPath":"/data","name":"data"}]}]}}
weft backup --out mesh.backup
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"7"},"image":"app:latest","name":"web","ports":[{"name":"http","port":80}],"volumes":[{"claimName":"data","mountPath":"/data","name":"data"}]}]}}
kill cluster0/n0-4 15
weft restore mesh.backup
