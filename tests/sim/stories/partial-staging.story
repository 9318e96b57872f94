# The target's disk goes back to before the last pass of a move, whose copy must not start.
seed 18251
leads 1
cluster 1
cluster 0
weft publish allow shop
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"1"},"image":"app:1","name":"db","ports":[{"name":"http","port":80,"protocol":"TCP","readiness":false}],"volumes":[{"mountPath":"/data","name":"data"}]}]}}
weft migrate shop/app/db/1 --to cluster0/n0-4
weft apply {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"2"},"image":"app:1","name":"db","ports":[{"name":"http","port":80,"publish":{"clusters":["cluster0"],"port":8081}}],"volumes":[{"mountPath":"/data","name":"data"}]}]}}
settle
weft migrate shop/app/db/0 --to cluster0/n0-4
sleep 1
snapshot cluster0/n0-4
sleep 1
weft migrate shop/app/db/1 --to cluster0
sleep 3
revert cluster0/n0-4
