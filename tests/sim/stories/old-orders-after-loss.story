# data: shop/app/db#0@1 on 4 serves volume data at write 23, without write 66 of host 4
seed 335
leads 1
cluster 0
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"env":{"V":"7"},"image":"app:1","name":"web","ports":[{"name":"http","port":80}]},{"env":{"V":"4"},"image":"app:1","name":"db","ports":[{"name":"http","port":80,"publish":8082}],"volumes":[{"mountPath":"/data","name":"data"}]}]}}
follow 1
weft apply --wait {"metadata":{"name":"other","namespace":"team"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"service":"api","toNamespace":"shop"}],"services":[]}}
snapshot cluster0/n0-4
power-off cluster0/n0-4 30
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"env":{"V":"11"},"image":"app:1","name":"web","ports":[{"name":"http","port":80}]},{"command":["server"],"env":{"V":"14"},"name":"db","ports":[{"name":"http","port":80,"publish":8082}],"volumes":[{"mountPath":"/data","name":"data"}]}]}}
sleep 1
weft scale shop/app/db 0 --wait
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"env":{"V":"15"},"image":"app:1","name":"web","ports":[{"name":"http","port":80}]},{"command":["server"],"env":{"V":"14"},"name":"db","ports":[{"name":"http","port":80,"publish":8082}],"volumes":[{"mountPath":"/data","name":"data"}]}]}}
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"env":{"V":"16"},"image":"app:1","name":"web","ports":[{"name":"http","port":80}]},{"command":["server"],"env":{"V":"14"},"name":"db","ports":[{"name":"http","port":80,"publish":8082}],"volumes":[{"mountPath":"/data","name":"data"}]}]}}
revert cluster0/n0-4
