# A refusal advises a whole command, with its slot.
seed 17156
leads 1
cluster 1
weft secret set shop/key
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"env":{"V":"3"},"image":"app:1","name":"web","ports":[{"name":"http","port":80}],"volumes":[{"mountPath":"/data","name":"data"}]},{"backup":{"every":"2m","keep":2,"repository":"s3:https://s3.example.com/backups","secret":"key"},"env":{"V":"2"},"image":"app:1","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"mountPath":"/data","name":"data"},{"mountPath":"/logs","name":"logs","size":"1Gi"}]}]}}
snapshot cluster0/w108
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"env":{"V":"5"},"image":"app:1","name":"web","ports":[{"name":"http","port":80}],"volumes":[{"mountPath":"/data","name":"data"},{"mountPath":"/logs","name":"logs","size":"1Gi"}]},{"backup":{"every":"2m","keep":2,"repository":"s3:https://s3.example.com/backups","secret":"key"},"env":{"V":"6"},"image":"app:1","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"mountPath":"/data","name":"data"},{"mountPath":"/logs","name":"logs","size":"1Gi"}]}]}}
revert cluster0/w108
weft volume restore shop/app/db/0
follow 3
