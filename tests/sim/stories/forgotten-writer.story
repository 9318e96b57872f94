# writers: a single writer started beside one that the leads had forgotten
seed 2071
leads 1
cluster 0
cluster 0
cluster 0
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"},{"toHostsOf":"cluster2"}],"services":[{"env":{"V":"3"},"image":"app:1","imagePullSecrets":["key"],"name":"web","ports":[{"name":"http","port":80}]},{"env":{"V":"1"},"image":"app:done","imagePullSecrets":["key"],"name":"job"}]}}
snapshot leads
at copying power-off lead0 30
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"},{"toHostsOf":"cluster2"}],"services":[{"env":{"V":"6"},"image":"app:1","name":"web","ports":[{"name":"http","port":80}],"writers":"one"},{"env":{"V":"4"},"image":"app:done","imagePullSecrets":["key"],"name":"job"}]}}
revert leads
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"},{"toHostsOf":"cluster2"}],"services":[{"env":{"V":"7"},"image":"app:1","name":"web","ports":[{"name":"http","port":80}],"writers":"one"},{"env":{"V":"7"},"image":"app:done","imagePullSecrets":["key"],"name":"job"}]}}
