# writers: leads that had gone back started a single writer again, while the cluster that it had moved to was away
seed 1
leads 1
cluster 0
cluster 0
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"1"},"image":"app:1","ports":[{"name":"http","port":80}],"name":"db","writers":"one"}]}}
weft migrate shop/app/db/0 --to cluster0 --wait
snapshot leads
weft migrate shop/app/db/0 --to cluster1 --wait
settle
revert leads
cut cluster1/n0-5 5
