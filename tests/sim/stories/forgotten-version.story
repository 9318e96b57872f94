# exit: leads that had gone back took an instance of a later version for a current one
seed 406
leads 1
cluster 0
cluster 0
weft publish allow shop
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"1"},"image":"app:1","name":"web","ports":[{"name":"http","port":80,"publish":{"port":8080}}],"replicas":2}]}}
snapshot leads
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"6"},"image":"app:1","name":"web","ports":[{"name":"http","port":80,"publish":{"port":8080}}],"replicas":2}]}}
revert leads
settle
weft rollback shop/app/web --to-revision 1 --wait
