# settle: two checks waited for each other once scaling had lowered maxUnavailable
seed 7
leads 1
cluster 2
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"name":"db","image":"app:1","env":{"V":"1"},"ports":[{"name":"http","port":80}],"volumes":[{"name":"data","mountPath":"/data"}],"replicas":4,"maxUnavailable":"50%"}]}}
weft apply {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"name":"db","image":"app:big","env":{"V":"2"},"ports":[{"name":"http","port":80}],"volumes":[{"name":"data","mountPath":"/data"}],"replicas":4,"maxUnavailable":"50%"}]}}
sleep 75
weft scale shop/app/db 3
sleep 5
settle
