# data: a new agent let its worker start the stored orders of an old disk
seed 198
leads 1
cluster 1 takeover
cluster 1
weft publish allow shop
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"1"},"image":"app:1","name":"web","ports":[{"name":"http","port":80}]},{"env":{"V":"2"},"image":"app:1","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"mountPath":"/data","name":"data"}]}]}}
snapshot cluster0/w108
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"6"},"image":"app:1","name":"web","ports":[{"name":"http","port":80,"publish":{"port":8080}}]},{"env":{"V":"4"},"image":"app:big","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"mountPath":"/data","name":"data"}]}]}}
follow 3
power-off cluster0/n0-4 for-good
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"8"},"image":"app:1","name":"web","ports":[{"name":"http","port":80,"publish":{"port":8080}}]},{"env":{"V":"9"},"image":"app:big","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"mountPath":"/data","name":"data"}]}]}}
revert cluster0/w108
