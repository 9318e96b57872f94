# settle: shop/app/web#0 is being replaced: 
seed 320
leads 1
cluster 1
cluster 1
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"2"},"image":"app:latest","name":"web","ports":[{"name":"http","port":80}],"replicas":3,"volumes":[{"claimName":"data","mountPath":"/data","name":"data"}]}]}}
weft migrate shop/app/web/0 --to cluster1/w110 --abandon-data --wait
