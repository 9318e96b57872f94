# A drain waits for an instance whose node is not reported yet.
seed 5286
leads 3
cluster 1
cluster 0
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"1"},"image":"app:1","name":"web","ports":[{"name":"http","port":80}],"replicas":3},{"env":{"V":"0"},"image":"app:done","name":"job"},{"backends":["web"],"name":"all","ports":[{"name":"http","port":80}]}]}}
weft cluster drain cluster1
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"priority":10,"services":[{"env":{"V":"1"},"image":"app:1","name":"web","ports":[{"name":"http","port":80}],"replicas":3},{"env":{"V":"0"},"image":"app:done","name":"job"},{"backends":["web"],"name":"all","ports":[{"name":"http","port":80}]}]}}
weft cluster undrain cluster1
weft node drain cluster1/n0-5 --wait
