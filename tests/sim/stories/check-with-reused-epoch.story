# Leads that went back give a check the epoch of a running single writer.
seed 5544
leads 1
cluster 2
cluster 0
cluster 0
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"},{"toHostsOf":"cluster2"}],"services":[{"env":{"V":"0"},"image":"app:1","name":"db","ports":[{"name":"http","port":80}]}]}}
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"},{"toHostsOf":"cluster2"}],"services":[{"env":{"V":"4"},"image":"app:slow","name":"db","ports":[{"name":"http","port":80}],"writers":"one"}]}}
snapshot leads
revert leads
weft delete shop/app
sleep 3
weft apply {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"},{"toHostsOf":"cluster2"}],"services":[{"env":{"V":"4"},"image":"app:slow","name":"db","ports":[{"name":"http","port":80}],"writers":"one"}]}}
revert leads
weft rollback shop/app/db --wait
