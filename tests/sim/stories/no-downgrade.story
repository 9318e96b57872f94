# Leads that went back do not start their older version on a volume.
seed 4941
leads 1
cluster 1
weft apply {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"env":{"V":"1"},"image":"app:crash","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"mountPath":"/data","name":"data"}]}]}}
sleep 5
snapshot leads
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"env":{"V":"2"},"image":"app:1","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"mountPath":"/data","name":"data"}]}]}}
settle
revert leads
sleep 200
settle
power-off cluster0/w108 3
settle
expect shop/app/db 1 2
weft restart shop/app/db
settle
expect shop/app/db 1 2
